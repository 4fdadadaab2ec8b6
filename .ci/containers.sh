# The functions with which .ci/matrix prepares podman, without an image registry. Source this file after common.sh.

# use_podman FOLDER: give podman a storage and settings of its own. It then pulls no image and creates no network.
use_podman() {
  apt_install podman runc debootstrap
  mkdir "$1"
  export CONTAINERS_CONF=$1/containers.conf CONTAINERS_STORAGE_CONF=$1/storage.conf
  export CONTAINERS_REGISTRIES_CONF=$1/registries.conf
  echo 'unqualified-search-registries = []' >"$CONTAINERS_REGISTRIES_CONF"
  cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$1/storage"
runroot = "$1/run"
[storage.options.overlay]
skip_mount_home = "true"
END
  # The default limits and kernel settings need privileges that a virtual machine may withhold.
  cat >"$CONTAINERS_CONF" <<END
[containers]
netns = "none"
cgroups = "no-conmon"
default_sysctls = []
default_ulimits = ["nofile=1024:$(ulimit -Hn)", "nproc=4096:4096"]
log_driver = "k8s-file"
[network]
network_config_dir = "$1/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
pull_policy = "never"
tmp_dir = "$1/tmp"
END
}

# stand_in_images FOLDER: make images named like the official ones, from Debian and conda-forge's Python.
stand_in_images() {
  local files=$1/files release mirror
  release=$(source /etc/os-release && echo "$VERSION_CODENAME")
  apt_update
  mirror=$(apt-get indextargets --format '$(REPO_URI)' "Release: $release" 'Origin: Debian' | sed -n 1p)
  # debootstrap mounts /proc, so it gets a mount namespace of its own.
  unshare --mount debootstrap --variant=minbase --include=ca-certificates,netbase,tzdata "$release" "$files" "$mirror" \
    >"$logs/debootstrap.log"
  rm -rf "$files"/var/cache/apt/archives/*.deb "$files"/var/lib/apt/lists/* "$files"/usr/share/{doc,man,locale}/*
  # Installed services must not start.
  printf '#!/bin/sh\nexit 101\n' >"$files/usr/sbin/policy-rc.d"
  chmod +x "$files/usr/sbin/policy-rc.d"
  # The builds trust the certificates that this host trusts.
  cp /etc/ssl/certs/ca-certificates.crt "$files/etc/ssl/certs"

  micromamba create -y -q -p "$files/opt/python" --relocate-prefix /opt/python --always-copy -c conda-forge python=3.14 pip
  # The official image has no bytecode either.
  find "$files/opt/python" -name '*.pyc' -delete
  tar -C "$files" -c . | podman import --quiet --change 'ENV PATH=/opt/python/bin:/usr/sbin:/usr/bin:/sbin:/bin' \
    --change 'ENV PIP_CERT=/etc/ssl/certs/ca-certificates.crt' - python:3.14-slim
  rm -rf --one-file-system "$files"

  mkdir "$1/empty"
  podman build --quiet --network=host --format=docker -t redis:8 -f - "$1/empty" <<END
FROM python:3.14-slim
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends redis-server
# The official image has no protected mode, so it accepts clients from other containers.
RUN printf '#!/bin/sh\\nexec /usr/bin/redis-server "\$@" --protected-mode no\\n' >/usr/sbin/redis-server && chmod +x /usr/sbin/redis-server
WORKDIR /data
END
}
