# `cargo xtask package` fills in the words between two at signs, and has rpmbuild pack the Debian package's files.
# The scripts are the Debian package's too. Each is called with the word that dpkg would give it.

# The files are final, so rpmbuild must not strip, compress or rewrite any.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# CRIU and runc have these libraries beside them.
%global __requires_exclude ^lib(nl-3|protobuf-c|seccomp)[.]

Name: gpunion
Version: @VERSION@
Release: 1
Summary: Share GPU machines between labs, with Slurm's commands
License: @LICENSE@
Group: System Environment/Daemons
Packager: The gpunion project <gpunion@invalid.invalid>
AutoProv: no
Requires: ca-certificates, coreutils, e2fsprogs, findutils, iptables, nftables
Recommends: openssh-clients, pmix
# Version 10 of RHEL and its clones has no runc, and the package for x86-64 brings one.
%ifarch x86_64
Recommends: runc
%else
Requires: runc
%endif

%description
@DESCRIPTION@

%install
cp -al "%{tree}/usr" "%{buildroot}"
cd "%{buildroot}"
find usr -type d -path '*/gpunion*' -printf '%%%%dir "/%%p"\n' -o ! -type d -printf '"/%%p"\n' > "%{_builddir}/files"

%files -f %{_builddir}/files

%pre
[ "$1" = 1 ] || set -- upgrade
@PREINST@

%posttrans
# This runs when the files of an earlier version have been removed.
set -- configure
@POSTINST@

%preun
[ "$1" != 0 ] || set -- remove
@PRERM@

%filetriggerin -- /usr/bin/sbatch
set -- triggered
@POSTINST@

%filetriggerpostun -- /usr/bin/sbatch
set -- triggered
@POSTINST@

%changelog
* %(LC_ALL=C date '+%%a %%b %%d %%Y') The gpunion project <gpunion@invalid.invalid> - %{version}-%{release}
- See CHANGELOG.md in /usr/share/doc/gpunion.
