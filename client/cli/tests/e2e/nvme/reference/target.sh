# shellcheck shell=bash
# Gives the kernel's target one subsystem on a loop device. The test sets $subsystem, $host, $secret and $bytes.
: "${subsystem:?}" "${host:?}" "${secret:?}" "${bytes:?}"
ip link set eth1 up
ip address add 10.0.3.15/24 dev eth1
modprobe -a configfs nvmet-tcp loop
mount -t configfs configfs /sys/kernel/config
truncate -s "$bytes" /run/disk
cd /sys/kernel/config/nvmet || exit

mkdir "hosts/$host" "subsystems/$subsystem" "subsystems/$subsystem/namespaces/1" ports/1
echo "$secret" >"hosts/$host/dhchap_key"
ln -s "$PWD/hosts/$host" "subsystems/$subsystem/allowed_hosts/"
echo 4 >"subsystems/$subsystem/attr_qid_max"
losetup --find --show /run/disk >"subsystems/$subsystem/namespaces/1/device_path"
echo 1 >"subsystems/$subsystem/namespaces/1/enable"

echo tcp >ports/1/addr_trtype
echo ipv4 >ports/1/addr_adrfam
echo 10.0.3.15 >ports/1/addr_traddr
echo 4420 >ports/1/addr_trsvcid
echo 8192 >ports/1/param_inline_data_size
ln -s "$PWD/subsystems/$subsystem" ports/1/subsystems/
