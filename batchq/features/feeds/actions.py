"""What an operator can do with a feed. This needs no app, because the feed's next import carries it out."""

from collections.abc import Callable
from contextlib import suppress

from batchq.core.storage.store import Store
from batchq.errors import ConfigError
from batchq.features.feeds.record import MAX_BACKUP_DAYS, Changes, FeedRecord, OldKeys, read_records
from batchq.features.schedules.queries import ScheduleError, UnknownSchedule, run_schedule
from batchq.job import random_name

#: Only the user knows which it is, and a wrong guess either deletes a live record or doubles it.
OLD_KEYS_ADVICE = (
    "`batchq feeds accept` needs `--old-keys keep` if your target takes both spellings for one record, and otherwise "
    "`--old-keys remove`."
)
#: The most feeds that an error lists.
_MAX_LISTED = 5


def find_feed(store: Store, name: str, prefer: Callable[[FeedRecord], object] = lambda _: False) -> FeedRecord:
    """Find a feed by its name or id. `prefer` chooses among several of one name. Raises ConfigError."""
    named = [one for one in read_records(store) if name in (one.name, one.id)]
    if not named:
        raise ConfigError(f"No feed {name!r:.100} is known. `batchq feeds` lists them.")
    found = list(filter(prefer, named)) or named
    if len(found) > 1:
        listed = ", ".join(f"{one.id} ({one.group or one.job})" for one in found[:_MAX_LISTED])
        raise ConfigError(f"{len(found)} feeds are named {name!r:.100}. Use an id, such as one of these: {listed}.")
    return found[0]


def accept_feed(store: Store, name: str, old_keys: OldKeys | None) -> FeedRecord:
    """Accept the feed of this name or id, and return it as it was. Raises ConfigError."""
    feed = find_feed(store, name, prefer=lambda one: one.can_be_accepted)
    accept(store, feed, old_keys)
    return feed


def accept(store: Store, feed: FeedRecord, old_keys: OldKeys | None) -> None:
    """Let the refused file pass with its present causes, or else its rejected rows. Raises ConfigError."""
    if old_keys not in (None, "keep", "remove"):
        raise ConfigError(f'old_keys: expected "keep" or "remove", found {old_keys!r:.60}')
    if not feed.can_be_accepted:
        why = "The cause of its refusal must be corrected." if feed.refusal else "It has no new rejected rows."
        raise ConfigError(f"Feed {feed.name!r:.100} has nothing that can be accepted. {why}")
    # After rejected rows, the next import only calls `on_complete` for a feed that is now current.
    changes: dict[str, object] = {"tolerated": feed.rejected}
    if feed.doubt is not None:
        if feed.doubt["respelled"] and old_keys is None:
            error = ConfigError(feed.refusal)
            error.add_note('In Python, pass old_keys="keep" or old_keys="remove".')
            raise error
        if old_keys == "keep" and feed.doubt.get("removes_old_keys"):
            raise ConfigError(
                f"Feed {feed.name!r:.100} cannot keep the old spellings, because its table takes them for other "
                "records. To keep those records, change their keys in the table, and import the file again."
            )
        changes = {"accepted": feed.doubt["token"], "old_keys": old_keys}
    if feed.is_scheduled:
        changes["is_requested"] = True

    def accept_what_was_seen(stored: FeedRecord) -> Changes:
        if not stored.can_be_accepted or stored.to_accept != feed.to_accept:
            raise ConfigError(f"Feed {feed.name!r:.100} has just changed. Look at it again with `batchq feeds`.")
        return changes

    feed.update(store, accept_what_was_seen)
    if feed.is_scheduled:
        with suppress(ScheduleError):
            run_schedule(store, feed.schedule)


def mark_restored(store: Store, feed: FeedRecord, backup_age_ms: int) -> None:
    """Record that the target has been restored from a backup, so that the next import repairs it.

    Raises ConfigError.
    """
    if backup_age_ms > MAX_BACKUP_DAYS * 86_400_000:
        raise ConfigError(
            f"Feed {feed.name!r:.100} remembers its removals for only {MAX_BACKUP_DAYS} days. For an older backup, "
            "first delete the feed's records from the target, and then give any shorter age."
        )
    backup_ms = max(1, store.now_ms() - backup_age_ms)

    def keep_earlier_backup(stored: FeedRecord) -> Changes:
        return {"restored_ms": min(backup_ms, stored.restored_ms or backup_ms), "restore_id": random_name()}

    feed.update(store, keep_earlier_backup)


def request_run(store: Store, feed: FeedRecord, *, backup_age_ms: int | None = None) -> None:
    """Make a pool import the newest file again, after `mark_restored` if an age is given. Raises ConfigError."""
    remedy = "Import its file instead."
    if backup_age_ms is not None:
        mark_restored(store, feed, backup_age_ms)
        remedy = "The restore has been recorded, so import its file to repair the target."
    undeclared = ConfigError(f"No pool looks for the files of feed {feed.name!r:.100}. {remedy}")
    if not feed.schedule:
        raise undeclared
    feed.save(store, {"is_requested": True})
    try:
        run_schedule(store, feed.schedule)
    except UnknownSchedule:
        raise undeclared from None
    except ScheduleError:
        # The schedule's last run is unfinished, so its next one takes the file.
        return
