#!/busybox sh
# shellcheck shell=sh
# The first process of an emulated machine (scripts/test-kernels). It adds the kernel's modules and
# the archive on the second disk to the root file system, and starts systemd.
set -e
/busybox mount -t devtmpfs dev /dev
/busybox modprobe -a virtio_pci virtio_blk crc32c_generic ext4
/busybox mount -t ext4 /dev/vda /new
/busybox cp -a /lib/modules /new/usr/lib
/busybox tar -xf /dev/vdb -C /new
exec /busybox switch_root /new /lib/systemd/systemd
