# shellcheck shell=bash
# The files of both packages. `debian/build` and `rpm/build` source this script, and add only what their format needs.
#
# Installs $binary and the other files below $root, a directory in the temporary directory $work. Runs $generator, a
# leaseward binary for this machine, for the man pages and completions. Sets $config, $share, $maintainer, $processor
# and $architecture.
# shellcheck disable=SC2034
: "${binary:?}" "${generator:?}" "${zsh_completions:?}"
umask 022
export LC_ALL=C
config=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

name='The Leaseward project' email=${DEBEMAIL:-leaseward@example.org}
# Debian's tools also accept "NAME <ADDRESS>" in DEBEMAIL.
if [[ $email =~ ^(.+)\ \<(.+)\>$ ]]; then name=${BASH_REMATCH[1]} email=${BASH_REMATCH[2]}; fi
maintainer="${DEBFULLNAME:-$name} <$email>"

case $(readelf --file-header "$binary") in
    *X86-64*) architecture=amd64 processor=x86_64 ;;
    *AArch64*) architecture=arm64 processor=aarch64 ;;
    *) echo "$binary is not an amd64 or arm64 executable" >&2; exit 1 ;;
esac

share=$root/usr/share
install -D "$binary" "$root/usr/bin/leaseward"
strip=$(command -v $processor-linux-gnu-strip || echo strip)
"$strip" --remove-section=.comment "$root/usr/bin/leaseward"
install -Dm644 -t "$root/usr/lib/systemd/system" "$config"/*.service
install -Dm644 -t "$share/leaseward/schemas" "$config"/schemas/*
install -Dm644 -t "$share/leaseward/examples" "$config"/examples/* "$config/leaseward.toml"
install -Dm644 -t "$share/leaseward/monitoring" "$config"/monitoring/*
install -D -t "$share/leaseward/hooks" "$config"/hooks/*
cp -r --no-preserve=mode "$config/ansible" "$share/leaseward"
grep -rlZ '^#!/' "$share/leaseward" | xargs -0 chmod 755
# A packaged script must not depend on the user's PATH for its interpreter.
sed -i '1s|^#!/usr/bin/env bash$|#!/bin/bash|' "$share"/leaseward/examples/*.sh
# The alerts link to these pages.
cp -r --no-preserve=mode "$config/../docs" "$share/leaseward/manual"
rm "$share/leaseward/manual/book.toml"
mkdir -p "$share"/{doc/leaseward,bash-completion/completions,"zsh/$zsh_completions",fish/vendor_completions.d}
gzip -9n <"$config/../CHANGELOG.md" >"$share/doc/leaseward/NEWS.gz"
"$generator" completion bash >"$share/bash-completion/completions/leaseward"
"$generator" completion zsh >"$share/zsh/$zsh_completions/_leaseward"
"$generator" completion fish >"$share/fish/vendor_completions.d/leaseward.fish"
"$generator" man --dir "$share/man/man1"
gzip -9n "$share"/man/man1/*
