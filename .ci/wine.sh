# The functions with which .ci/matrix runs Windows CPython under Wine. Source this file after common.sh.

# windows_python ARGUMENT...: run the Python of the Windows environment. It cannot always start with a file as a stream.
windows_python() { $LIMITED wine "$windows/venv/Scripts/python.exe" "$@" </dev/null 2>&1 | cat; }

# add_random_numbers: provide ProcessPrng, which Wine 8 lacks and pydantic's wheel needs. RtlGenRandom does the same work.
add_random_numbers() {
  printf 'LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$windows/random.def"
  x86_64-w64-mingw32-ld --shared -e 0 "$windows/random.def" -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll"
}

# windows_environment: create a Wine prefix with Python and a virtual environment, in the folder $windows.
windows_environment() {
  windows=$scratch/windows
  mkdir -p "$windows/prefix"
  # Wine decodes file names by this locale. Its programs still get cp1252.
  export WINEPREFIX=$windows/prefix WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml=;winedbg.exe=d' LC_ALL=C.UTF-8
  unset DISPLAY
  # Wine's services stay for the whole step, and must not keep its output open.
  { wineserver -p && wine wineboot && wine winecfg -v win10; } </dev/null >"$logs/wine.log" 2>&1
  add_random_numbers
  micromamba create -y -q --platform win-64 -p "$windows/python" -c conda-forge python=3.14
  # Windows cannot tell this folder, which has only pip, from Lib.
  rm -rf "$windows/python/lib"
  cp tests/windows/wine_site.py "$windows/python/Lib/sitecustomize.py"
  wine "$windows/python/python.exe" -m venv --without-pip "Z:$windows/venv" </dev/null 2>&1 | cat
}

# windows_install [INSTALL ARGUMENT]...: install packages into the Windows environment.
windows_install() {
  uv pip install -q --python-platform windows --python-version 3.14 --target "$windows/venv/Lib/site-packages" "$@"
  # Bytecode does not depend on the system. Without it, each command would compile all that it imports.
  python3 -W ignore -m compileall -qq -j 0 -x "/($UNCOMPILED)/" "$windows"/{venv,python}/Lib || true
}

# windows_pytest ARGUMENT...: run pytest. Wine reports success if a signal ends it, so its summary is required too.
windows_pytest() {
  windows_python -m pytest -c tests/windows/pytest.ini --rootdir . "$@" | tee "$windows/pytest.log"
  tail -n 1 "$windows/pytest.log" | grep -qE '^[0-9]+ passed'
}

# without_links: replace the links of the checkout with text files, as Git for Windows writes them.
without_links() {
  local link target
  for link in $(find batchq -type l); do
    target=$(readlink "$link")
    rm "$link"
    printf %s "$target" >"$link"
  done
}

# start_pool: start Redis and a Linux pool in the background, for the tests of tests/windows.
start_pool() {
  local port
  port=$(.venv/bin/python -c 'from tests.support.servers import free_port; print(free_port())')
  export BATCHQ__TEST_POOL=redis://127.0.0.1:$port/0
  redis-server --bind 127.0.0.1 --port "$port" --appendonly yes --dir "$windows" >"$windows/redis.log" &
  BATCHQ_URL=$BATCHQ__TEST_POOL BATCHQ_SPOOL=$windows/spool PYTHONPATH=tests/windows \
    .venv/bin/batchq start -n 1 remote_tasks:app >"$windows/pool.log" 2>&1 &
}
