# The tree is finished, so rpmbuild must not strip, compile or rewrite its files.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w@LEVEL@.zstdio

Name: fofoca
Version: @VERSION@
Release: 1
Summary: Cluster scheduler without a master
License: Apache-2.0 and others, see /usr/share/licenses/fofoca
# The bundled libraries are private. The first script checks glibc, so that it can explain a refusal.
AutoReqProv: no
Requires: coreutils findutils iproute iproute-tc libcap libgcc libseccomp libselinux nftables util-linux
Requires(pre): glibc-common
Requires(post): coreutils grep sed shadow-utils systemd
Recommends: ca-certificates e2fsprogs

%description
Every host runs one agent. Any agent accepts a job, and the chosen host runs it in an LXC container.

%install
cp -al '@ROOT@/usr' '%{buildroot}/'
mkdir -p '%{buildroot}/etc/fofoca' '%{buildroot}/var/lib/fofoca'

%files
%dir %attr(750, root, root) /etc/fofoca
%dir /var/lib/fofoca
/usr/bin/fofoca
/usr/lib/fofoca
/usr/lib/NetworkManager/conf.d/*
/usr/lib/sysctl.d/*
/usr/lib/systemd/system/*
/usr/lib64/security/pam_fofoca.so
/usr/share/bash-completion/completions/fofoca
/usr/share/fofoca
%doc /usr/share/doc/fofoca
%doc /usr/share/man/man1/*
%license /usr/share/licenses/fofoca

%pre
@LIFECYCLE@
check_glibc
check_no_tarball
if [ "$1" -gt 1 ]; then
    stop_agent
    retain_modules
fi

%post
@LIFECYCLE@
if [ "$1" -eq 1 ]; then
    systemctl --quiet enable fofoca.service || true # The operator may have masked it.
    finish_installation
fi

%posttrans
@LIFECYCLE@
# The former version's files have been deleted only now.
if [ -e $former_state ]; then finish_upgrade; else track_running_commands; fi

%preun
@LIFECYCLE@
if [ "$1" -eq 0 ]; then
    prepare_removal
    systemctl --quiet disable fofoca.service || true
fi

%postun
@LIFECYCLE@
if [ "$1" -eq 0 ]; then finish_removal; fi
