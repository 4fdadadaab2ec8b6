# The step of .ci/matrix that runs batchq on 64-bit Arm, under qemu-user. Source this file after common.sh.

# emulated PROGRAM: add a script that runs an Arm program, so that the kernel needs no binary format for it.
# Python takes the script for its own executable, so the processes that it starts are emulated too.
emulated() {
  printf '#!/bin/sh\nexec "%s" -cpu neoverse-n1 -L "%s" -0 "$0" "%s" "$@"\n' \
    "$arm/qemu/usr/bin/qemu-aarch64-static" "$arm/libraries" "$1" >"$arm/bin/${1##*/}"
}

# arm_environment [INSTALL ARGUMENT]...: put conda-forge's Python, Debian's Redis and these packages, in $arm and on PATH.
arm_environment() {
  local mirror
  apt_install mmdebstrap
  apt_update
  arm=$scratch/arm
  mkdir -p "$arm"/{bin,libraries/lib,libraries/usr/lib}
  # Installing this package would register binary formats. qemu-user's build can abort in a forked process.
  (cd "$arm" && apt-get download -qq -o APT::Sandbox::User=root qemu-user-static && dpkg-deb -x qemu*.deb qemu)
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Release: bookworm' 'Origin: Debian' | sed -n 1p)
  mmdebstrap --quiet --variant=extract --architectures=arm64 --skip=check/qemu --include=redis-server \
    bookworm "$arm/debian" "deb $mirror bookworm main"
  # The emulator looks for every path in this folder first, so it must not have an /etc or a /tmp.
  ln -s "$arm"/debian/lib/{ld-linux-aarch64.so.1,aarch64-linux-gnu} "$arm/libraries/lib"
  ln -s "$arm/debian/usr/lib/aarch64-linux-gnu" "$arm/libraries/usr/lib"
  micromamba create -y -q --platform linux-aarch64 -p "$arm/python" -c conda-forge python=3.14
  echo "home = $arm/python/bin" >"$arm/pyvenv.cfg"
  uv pip install -q --python-platform aarch64-manylinux_2_28 --python-version 3.14 --only-binary :all: \
    --target "$arm/lib/python3.14/site-packages" "$@"
  # Bytecode does not depend on the processor, and the emulator would be slow to compile it.
  python3 -m compileall -qq -j 0 "$arm/lib" "$arm/python/lib/python3.14" || true
  emulated "$arm/python/bin/python"
  emulated "$arm/debian/usr/bin/redis-server"
  printf '#!/bin/sh\nexec "%s" -m batchq "$@"\n' "$arm/bin/python" >"$arm/bin/batchq"
  chmod +x "$arm"/bin/*
  PATH=$arm/bin:$PATH
  python -c 'import platform, sys; print(sys.version); assert platform.machine() == "aarch64"'
}

# arm_import_and_reload URL: import a file, reload the pool with an edited handler, and import another.
arm_import_and_reload() {
  export BATCHQ_URL=$1 BATCHQ_APP=rows:app BATCHQ_PID_FILE=$PWD/pid BATCHQ_SPOOL=$PWD/spool
  cat >rows.py <<'END'
from batchq import App
app = App()
@app.job
def save(number: int):
    with open("saved", "a") as file:
        file.write(f"first {number + 1}\n")
END
  { echo number && seq 0 499; } >first.csv
  { echo number && seq 500 999; } >second.csv
  batchq start -n 2 >"$logs/arm-pool.log" 2>&1 &
  timeout 10m batchq import first.csv --job save --follow
  sed -i s/first/second/ rows.py
  batchq reload
  timeout 10m batchq import second.csv --job save --follow
  batchq stop
  diff <(sort -k 2n saved) <(seq -f 'first %g' 500 && seq -f 'second %g' 501 1000)
}

# The emulator has a thread of its own, so pools and maps warn of `fork_unsafe`.
arm() {
  checkout arm-checkout
  uv build -q --wheel
  arm_environment dist/*.whl numpy
  cd "$(mktemp -d -p "$scratch")"
  trap 'kill $(jobs -p)' EXIT
  port=$(python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  # Redis cannot run its check for a fault of Arm kernels under the emulator.
  redis-server --bind 127.0.0.1 --port "$port" --appendonly yes --ignore-warnings ARM64-COW-BUG >"$logs/arm-redis.log" &
  timeout 2m sh -c 'until grep -q "Ready to accept" "$0"; do sleep 1; done' "$logs/arm-redis.log"
  timeout 10m batchq demo --url "redis://127.0.0.1:$port/0"
  timeout 10m python -c 'import batchq, numpy
sums = batchq.map(lambda n: int(numpy.arange(n).sum()), range(200), processes=2)
assert list(sums) == [n * (n - 1) // 2 for n in range(200)]'
  arm_import_and_reload "redis://127.0.0.1:$port/0"
}
