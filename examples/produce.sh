#!/bin/sh
# Enqueue a job from a shell script by writing a file and renaming it into the spool's inbox.
#
#     sh produce.sh SPOOL webhooks deliver '"https://example.org/hook"' '{"order": 17}'
#
# The arguments are SPOOL QUEUE HANDLER, then each handler argument as JSON. A running master picks up the file within a
# second. The spool must exist; `batchq spool status` shows its path.
set -eu
spool=$1 queue=$2 job=$3
shift 3
args=
for arg; do args="$args${args:+,}$arg"; done
# Unique on this host: time, process, and 32 random bits. It must not begin with a dot.
name=$(date +%s)-$$-$(od -An -N4 -tx4 /dev/urandom | tr -d ' ').1.ndjson
trap 'rm -f "$spool/inbox/tmp/$name"' EXIT
umask 077
printf '{"v":1,"queue":"%s","job":"%s","args":[%s]}\n' "$queue" "$job" "$args" >"$spool/inbox/tmp/$name"
sync "$spool/inbox/tmp/$name"
# The rename is atomic, so no reader sees a partial file.
mv "$spool/inbox/tmp/$name" "$spool/inbox/new/"
sync "$spool/inbox/new"
