#!/bin/sh
# Runs after an installation, an upgrade or a downgrade.
#
# The package manager replaces the files in `package` while the old agent and its workers still run, and Python imports
# some modules late. So each installation runs from a folder of its own, made of hard links, to which `current` points.
set -eu
cd /usr/lib/mesh
case ${1:-} in abort-*) [ ! -e current ] || exit 0 ;; esac # an aborted removal has deleted it

getent group mesh >/dev/null || groupadd --system mesh
getent passwd mesh >/dev/null || useradd --system --gid mesh --home-dir /var/lib/mesh --shell /usr/sbin/nologin mesh
[ -d /etc/mesh.d ] || install -d -m 750 -g mesh /etc/mesh.d

# An agent that waits to join, or to be restarted, is activating.
is_running() { [ -d /run/systemd/system ] && systemctl is-active mesh | grep -qxE 'active|activating|reloading'; }

# The agent sets this status while it extends its start for lack of CPU time.
starts_slowly() {
    for _ in $(seq 180); do
        systemctl show -p StatusText mesh | grep -q 'Waiting for CPU time' || break
        sleep 5
    done
    systemctl --quiet is-active mesh
}

again="install the package again (with dnf: dnf reinstall)" # rpm has recorded it as installed by now
if is_running && ! error=$(package/bin/mesh validate /etc/mesh.d 2>&1) &&
    current/bin/mesh validate /etc/mesh.d >/dev/null 2>&1; then
    echo "$error" >&2
    echo "Mesh $(cat package/VERSION) rejects /etc/mesh.d, so $(cat current/VERSION) keeps running." \
        "Correct the files, and $again." >&2
    exit 1
fi
if is_running && ! package/bin/mesh upgrade check -config-dir /etc/mesh.d >&2; then
    echo "Mesh $(cat current/VERSION) keeps running. Follow the steps above, and $again." >&2
    exit 1
fi

previous=$(readlink current || true)
next=$(mktemp -d "version-$(cat package/VERSION)-XXXXXX")
cp -al package/. "$next"
sync -f "$next"
ln -sfT "$next" next
mv -T next current

for folder in version-*; do
    if [ "$folder" != "$next" ] && [ "$folder" != "$previous" ] && ! grep -qsF "/$folder/" /proc/[0-9]*/cmdline; then
        rm -rf "$folder"
    fi
done

for file in /usr/local/bin/mesh /etc/systemd/system/mesh.service; do
    [ ! -f "$file" ] || echo "Warning: $file overrides the one in this package. Remove it, unless you want that." >&2
done

[ ! -d /run/systemd/system ] || systemctl daemon-reload
if nft list tables 2>/dev/null | grep -q ' mesh-redirect-'; then # adopt the rules that lack stored flags
    current/bin/mesh redirect-traffic -restore=upgrade || echo "Run your 'mesh redirect-traffic' commands again." >&2
fi
[ ! -d /run/systemd/system ] || systemctl try-restart mesh-workloads.service || true # the rules stay meanwhile
if [ -z "$previous" ] && [ -e /etc/mesh.d/workloads.json ] && [ -d /run/systemd/system ]; then
    systemctl --quiet enable --now mesh-workloads || true # after a removal, the agent may have workloads that are gone
fi
if [ -z "$previous" ] && [ -d /run/systemd/system ]; then # a removal has disabled these
    [ ! -e /etc/mesh.d/notifications/settings.json ] || systemctl --quiet enable --now mesh-check.timer || true
    [ ! -d /etc/mesh.d/removals ] || systemctl --quiet enable --now mesh-catch-up || true
fi
if is_running; then
    # The workers keep serving meanwhile. Debian's wrapper lets an administrator forbid restarts with policy-rc.d.
    if ! timeout 120 "$(command -v deb-systemd-invoke || echo systemctl)" try-restart mesh.service && ! starts_slowly; then
        echo "The agent is not ready after its restart. See: journalctl -u mesh" >&2
        exit 1
    fi
elif [ -z "$(ls -A /etc/mesh.d)" ]; then
    echo "Run 'mesh init' to start a cluster, or 'mesh join TOKEN' to join one. A laptop needs only 'mesh login'."
elif [ -d /run/systemd/system ]; then
    echo "The agent is not running. To start it: systemctl enable --now mesh"
else
    echo "Restart the agent to run this version."
fi
