#!/bin/sh
# Runs before a removal. The configuration, the data, the logs and the user stay, even after a purge.
set -eu
case $1 in remove | 0) ;; *) exit 0 ;; esac # dpkg's and rpm's arguments, unless another version follows

if [ -d /etc/mesh.d/closed-ports ] && [ ! -e /etc/mesh.d/workloads.json ]; then
    mesh workloads leave -yes || true
fi
if [ -d /run/systemd/system ]; then
    # First, while the program exists: rules that remain would send applications' traffic to a closed port.
    systemctl stop 'mesh-redirect@*' || true
    mesh redirect-traffic -remove >/dev/null 2>&1 || true # a unit that still waited for its sidecar removes nothing
    systemctl --quiet disable mesh-redirect@.service mesh-redirections.service || true
    systemctl --quiet disable --now mesh-check.timer mesh-catch-up.service mesh-closed-ports.service || true
    if [ -e /etc/mesh.d/workloads.json ]; then
        mesh workloads leave -yes || echo "Delete the remaining lines with 'runtime: mesh' from your Compose files." >&2
        mesh workloads disable || true
        systemctl stop 'mesh-unit@*' mesh-containers || true
    fi
    # The drop-ins that are invalid, or all if the command is broken.
    grep -lsFx '[X-Mesh]' /etc/systemd/system/*.service.d/mesh.conf | while read -r file; do
        mv "$file" "$file.removed" # with it, the unit could not start
        echo "Renamed $file to mesh.conf.removed. The port of that unit is open again."
    done
    systemctl daemon-reload || true
    # That process deregisters the units, and deletes their names and their route.
    ! systemctl --quiet is-active mesh-workloads || mesh-runtime call load-unit '' || true
    systemctl --quiet disable --now mesh-workloads || true
    nft delete table inet mesh-units 2>/dev/null || true
    systemctl --quiet disable --now mesh || true
    systemctl kill mesh 2>/dev/null || true # the workers, which outlive their agent
fi
nft delete table inet mesh-closed-ports 2>/dev/null || true # if the command is broken
for folder in /run/mesh-redirect /run/mesh-workers /run/mesh-workloads /var/lib/mesh-workloads; do
    rm -rf $folder || mountpoint -q $folder # a mount point is only emptied
done
rm -rf /usr/lib/mesh/current /usr/lib/mesh/version-*
