"""The spool's file handling: directory layout, locks, durability and notifications between processes."""
