# Packages the files that `build` has staged. Run `cargo xtask rpm`, not rpmbuild.

# The staged files are final: no stripping, rewriting, debug package or build-id links.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# Every version of rpm reads gzip.
%global _binary_payload w6.gzdio
# The binary's libraries and glibc version are found automatically. The samples' interpreters are optional.
%global __requires_exclude_from ^/usr/share/

Name: leaseward
Version: %{package_version}
Release: 1
Summary: Leases, server failover and versioned config on embedded Raft
License: Apache-2.0 OR MIT
Group: System/Daemons
Packager: %{maintainer}
# By path, because Red Hat and SUSE name these packages differently.
Requires: /usr/bin/kill /usr/bin/pgrep
Requires(post): coreutils
Suggests: nftables openssh-clients

%description
Leaseward grants leases with fencing tokens, runs each server on one machine
at a time, and distributes versioned config files. This package has the agent,
the command line and the systemd units.

%install
cp -a "%{_sourcedir}/root/." "%{buildroot}"

# A scriptlet's argument is the number of versions that will remain installed. An upgrade runs the new package's `post`
# first, and then the old package's `preun` and `postun` with 1, so those two act only on 0.
# The systemd macros are not used: a preset could enable an agent that has no settings.

%post -f %{_sourcedir}/postinst
# Not in the archive: rpm would reset the mode and group at an upgrade, and delete a symbolic link at a removal.
[ -e /etc/leaseward/hooks ] || [ -L /etc/leaseward/hooks ] || (umask 022 && mkdir -p /etc/leaseward/hooks)
set -- configure

%preun -f %{_sourcedir}/prerm
[ "$1" = 0 ] || exit 0
set -- remove

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi

%files
# rpmbuild fails if a staged file is missing here. The directories of systemd and man belong to the base system.
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/leaseward
/usr/share/bash-completion
/usr/share/fish
/usr/share/zsh
%doc /usr/share/doc/leaseward
%doc /usr/share/man/man1/*
%license /usr/share/licenses/leaseward

%changelog
* %{date} %{maintainer} - %{version}-%{release}
- NEWS.gz lists what you must know to upgrade.
