"""A Django model's handler uses the connection as Django does, and knows the relations that PostgreSQL does not."""

import os
import subprocess
import sys

from tests.support import ROOT
from tests.support.dependencies import require
from tests.support.waiting import DEADLINE_S


def test_tenants_generic_relations_and_a_standby(postgres):
    require("django_tenants")
    command, env = [sys.executable, "-m", "tests.tables.django_tenants_shop"], os.environ | postgres.env
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.stdout == "checked\n", done.stderr
