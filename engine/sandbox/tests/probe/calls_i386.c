/* A 32-bit x86 program without a C library. Prints a line for each system call: its name, and its
 * errno or 0. The numbers come from the kernel's header, not from the filter's table. The test
 * generates denied.h from the policy. */
#include <asm/unistd_32.h>

static long call(long number, long a, long b, long c, long d, long e) {
  long result;
  __asm__ volatile("int $0x80"
                   : "=a"(result)
                   : "a"(number), "b"(a), "c"(b), "d"(c), "S"(d), "D"(e)
                   : "memory");
  return result;
}

static void report(const char *name, long result) {
  long length = 0, error = result < 0 ? -result : 0;
  char digits[] = {' ', '0' + error / 100, '0' + error / 10 % 10, '0' + error % 10, '\n'};
  while (name[length]) length++;
  call(__NR_write, 1, (long)name, length, 0, 0);
  call(__NR_write, 1, (long)digits, sizeof digits, 0, 0);
}

/* To no denied call is -1 a valid descriptor, address or command. */
#define DENIED(name) report("denied:" #name, call(__NR_##name, -1, -1, -1, -1, -1));

enum { NEW_USER = 0x10000000, UNIX = 1, NETLINK = 16, VSOCK = 40, STREAM = 1, RAW = 3 };

void _start(void) {
#ifdef ONLY_EXIT
  call(__NR_exit_group, 0, 0, 0, 0, 0);
#endif
#include "denied.h"
  DENIED(umount) DENIED(stime) DENIED(clock_settime64) DENIED(clock_adjtime64)
  DENIED(vm86) DENIED(vm86old)

  long pair[2], limits[4] = {0}, arguments[] = {UNIX, STREAM, 0, (long)pair};
  report("unshare-files", call(__NR_unshare, 0x400, 0, 0, 0, 0));
  report("unshare-user", call(__NR_unshare, NEW_USER, 0, 0, 0, 0));
  /* With CLONE_FS the kernel itself would answer EINVAL. */
  report("clone-user", call(__NR_clone, NEW_USER | 0x200, 0, 0, 0, 0));
  report("clone3", call(__NR_clone3, 0, 0, 0, 0, 0));
  report("socket-unix", call(__NR_socket, UNIX, STREAM, 0, 0, 0));
  report("socket-vsock", call(__NR_socket, VSOCK, -1, 0, 0, 0));
  report("socket-audit", call(__NR_socket, NETLINK, RAW, 9, 0, 0));
  report("socketcall-socket", call(__NR_socketcall, 1, (long)arguments, 0, 0, 0));
  report("socketcall-pair", call(__NR_socketcall, 8, (long)arguments, 0, 0, 0));
  report("ipc-shmget", call(__NR_ipc, 23, 0, 4096, 0600, 0));
  report("ioctl-type", call(__NR_ioctl, -1, 0x5412, 0, 0, 0));
  report("ioctl-version", call(__NR_ioctl, -1, 0x40047602, 0, 0, 0));
  report("fcntl-hint", call(__NR_fcntl, -1, 1036, 0, 0, 0));
  report("fcntl64-hint", call(__NR_fcntl64, -1, 1036, 0, 0, 0));
  report("fcntl64-flags", call(__NR_fcntl64, 1, 3, 0, 0, 0));
  report("limit-init", call(__NR_prlimit64, 1, -1, (long)limits, 0, 0));
  report("personality", call(__NR_personality, 0x100000, 0, 0, 0, 0));
  report("mknod-device", call(__NR_mknod, 0, 020600, 0, 0, 0));
  report("mknodat-device", call(__NR_mknodat, -1, 0, 060600, 0, 0));
  report("mknod-pipe", call(__NR_mknod, (long)"/tmp/pipe", 010600, 0, 0, 0));
  call(__NR_exit_group, 0, 0, 0, 0, 0);
}
