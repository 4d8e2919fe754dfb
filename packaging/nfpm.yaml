# The deb and the rpm. build_packages.py sets the variables.
name: mesh
version: ${VERSION}
version_schema: none
arch: ${ARCHITECTURE}
section: net
maintainer: The Mesh authors
license: Apache-2.0
description: |
  Service mesh for hosts, VMs and containers
  Service discovery, mutual TLS, routing and gateways in one program.

contents:
  # Nothing runs from here: see scripts/activate.sh.
  - {src: "${TREE}", dst: /usr/lib/mesh/package, type: tree, expand: true}
  - {dst: /usr/lib/mesh, type: dir}
  - {src: ../lib/mesh/current/bin/mesh, dst: /usr/bin/mesh, type: symlink}
  - {src: ../lib/mesh/current/bin/mesh-runtime, dst: /usr/bin/mesh-runtime, type: symlink}
  - {src: systemd/*.service, dst: /usr/lib/systemd/system/, file_info: {mode: 0o644}}
  - {src: systemd/*.path, dst: /usr/lib/systemd/system/, file_info: {mode: 0o644}}
  - {src: systemd/*.timer, dst: /usr/lib/systemd/system/, file_info: {mode: 0o644}}
  - {src: firewalls/ufw, dst: /etc/ufw/applications.d/mesh, file_info: {mode: 0o644}}
  - {src: firewalls/*.xml, dst: /usr/lib/firewalld/services/, file_info: {mode: 0o644}}
  - {src: files/completion.bash, dst: /usr/share/bash-completion/completions/mesh, file_info: {mode: 0o644}}
  - {src: files/completion.fish, dst: /usr/share/fish/vendor_completions.d/mesh.fish, file_info: {mode: 0o644}}
  - {src: files/completion.zsh, dst: /usr/share/zsh/vendor-completions/_mesh, file_info: {mode: 0o644}, packager: deb}
  - {src: files/completion.zsh, dst: /usr/share/zsh/site-functions/_mesh, file_info: {mode: 0o644}, packager: rpm}
  - {src: ../LICENSE, dst: /usr/share/doc/mesh/copyright, file_info: {mode: 0o644}}
  - {src: ../../../lib/mesh/package/share/licenses, dst: /usr/share/doc/mesh/licenses, type: symlink}

scripts:
  preremove: scripts/deactivate.sh

suggests: [nftables] # for containers, units, closed ports and `mesh redirect-traffic`
overrides:
  deb:
    depends: ["libc6 (>= 2.28)", libstdc++6, ca-certificates, passwd]
    scripts:
      postinstall: scripts/activate.sh
  rpm:
    depends: ["glibc >= 2.28", "libstdc++.so.6()(64bit)", ca-certificates, /usr/sbin/useradd]

deb:
  compression: zstd
rpm:
  compression: zstd
  scripts:
    posttrans: scripts/activate.sh # during %post, the old version's files are still there
