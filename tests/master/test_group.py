"""When a pool's groups fork their workers, without processes."""

import os
from math import inf

from batchq.core.settings.config import Settings
from batchq.master.child import Child
from batchq.master.group import Group
from batchq.master.pool import Pool
from batchq.system import scoreboard


def test_master_sleeps_while_a_reload_waits_for_another_group():
    board = scoreboard.Scoreboard(4)
    main, mail = Group("", Settings(), want=4), Group("mail", Settings(), want=1)
    pool = Pool([main, mail])
    for place, is_old in enumerate((True, False)):
        slot = board.slot(place)
        slot.say(scoreboard.IDLE, 0)
        pool.add(Child(place, place, slot, 0.0, is_old=is_old))
    assert pool.group_to_fork() is mail
    mail.spawn_at = inf
    assert (pool.group_to_fork(), pool.next_fork_at()) == (None, inf)
    os.close(board.fd)
