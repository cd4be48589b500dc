#!/bin/bash
# Runs the upgrade check of the packages in the arguments against this machine's node, without
# installing them. It fails if the upgrade needs a step. IGNORED_NOTES goes to `--ignore`.
set -eu -o pipefail

property() {
    systemctl show --property "$1" --value ikada-cp
}

skip() {
    echo "The upgrade was not checked, because $1."
    exit 0
}

version_of() {
    "$1" --version | awk 'NR == 1 { print $2 }'
}

# Gives the new program the node's flags, and the variables that a restart would give it.
check_settings() {
    local options=(--quiet --collect --property Type=oneshot --property TimeoutStartSec=2min)
    options+=(--property "StandardOutput=file:$unpacked/output" --property StandardError=inherit)
    local names=(Environment SupplementaryGroups)
    if [ "$(property DynamicUser)" = no ]; then
        names+=(User Group)
    fi
    for name in "${names[@]}"; do
        options+=(--property "$name=$(property "$name")")
    done
    while read -r file; do
        options+=(--property "EnvironmentFile=-${file% (*}")
    done < <(property EnvironmentFiles | grep .)
    if [ -d /run/credentials/ikada-cp.service ]; then
        options+=(--setenv CREDENTIALS_DIRECTORY=/run/credentials/ikada-cp.service)
    fi

    local status=0
    mapfile -d '' -s 1 flags < "/proc/$node/cmdline"
    systemd-run "${options[@]}" "$programs/ikada-cp" "${flags[@]}" --check 2> "$unpacked/error" ||
        status=$?
    cat "$unpacked/output" || cat "$unpacked/error"
    return "$status"
}

[ -e /var/lib/ikada-cp/IDENTITY ] || exit 0
systemctl is-active --quiet ikada-cp || skip "the node does not run"
node=$(property MainPID)

# Hardened machines run no program from /tmp or /var.
mkdir -p /usr/libexec
unpacked=$(mktemp -d /usr/libexec/ikada-check.XXXXXX)
trap 'rm -rf "$unpacked"' EXIT
umask 022
for package in "$@"; do
    case $package in
    *.deb) dpkg-deb --extract "$package" "$unpacked" ;;
    *) rpm2archive - < "$package" | tar -xzC "$unpacked" || skip "$package cannot be unpacked" ;;
    esac
done
chmod 755 "$unpacked"
programs=$unpacked/usr/bin

if cmp -s "$programs/ikada-cp" "/proc/$node/exe"; then
    exit 0
fi
{ version_of "/proc/$node/exe"; version_of "$programs/ikada-cp"; } | sort -CV ||
    skip "the packages are of an earlier release"

result=0
check_settings || result=1
if ikadactl cluster status --check > /dev/null 2>&1; then
    "$programs/ikadactl" check --upgrade --if-readable \
        ${IGNORED_NOTES:+"--ignore=$IGNORED_NOTES"} 2>&1 || result=1
else
    # The new release may be what repairs it.
    echo "The resources were not checked, because the cluster is not healthy."
fi
if [ "$result" != 0 ]; then
    echo "Nothing was installed. Take these steps, or set ikada_install_check=false."
fi
exit "$result"
