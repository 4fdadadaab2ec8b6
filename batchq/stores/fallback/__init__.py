"""The fallback: while Redis is unavailable, jobs go to this host's spool, and each is forwarded once afterwards."""
