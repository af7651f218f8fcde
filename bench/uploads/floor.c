// The kernel's share of a large upload: the CPU time to store files through the page cache, with
// RWF_DONTCACHE and with direct I/O, and to read each file afterwards.
//
//   cc -O2 -o /tmp/floor bench/uploads/floor.c && /tmp/floor DIRECTORY FILE_KIB TOTAL_MIB
//
// "machine" is the busy time of all CPUs until the data is on the disk, which includes writeback.
// It needs an idle machine.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#ifndef RWF_DONTCACHE
#define RWF_DONTCACHE 0x80
#endif

enum { PIECE_BYTES = 512 << 10, PAGE_BYTES = 4096 };
enum method { BUFFERED, DONTCACHE, DIRECT, METHODS };
static const char *const NAMES[] = {"page cache", "RWF_DONTCACHE", "direct"};

static long check(long result, const char *what) {
  if (result < 0) {
    perror(what);
    exit(1);
  }
  return result;
}

static double seconds(clockid_t clock) {
  struct timespec now;
  clock_gettime(clock, &now);
  return now.tv_sec + now.tv_nsec / 1e9;
}

static double machine_seconds(void) {
  long user, nice, system, idle, iowait, irq, softirq;
  FILE *stat = fopen("/proc/stat", "r");
  int count = fscanf(stat, "cpu %ld %ld %ld %ld %ld %ld %ld", &user, &nice, &system, &idle, &iowait,
                     &irq, &softirq);
  check(count == 7 ? 0 : -1, "/proc/stat");
  fclose(stat);
  return (double)(user + nice + system + irq + softirq) / sysconf(_SC_CLK_TCK);
}

// Returns 0 if the file system lacks the method.
static int store(enum method method, const char *name, long size, char *buffer) {
  int flags = O_TMPFILE | O_WRONLY | (method == DIRECT ? O_DIRECT : 0);
  int file = check(open(".", flags, 0600), "open");
  if (method == DIRECT) check(fallocate(file, 0, 0, size), "fallocate");
  for (long at = 0; at < size; at += PIECE_BYTES) {
    struct iovec piece = {buffer, size - at < PIECE_BYTES ? size - at : PIECE_BYTES};
    long written = pwritev2(file, &piece, 1, at, method == DONTCACHE ? RWF_DONTCACHE : 0);
    if (written < 0 && errno == EOPNOTSUPP) return close(file), 0;
    check(written, "write");
  }
  char path[32];
  snprintf(path, sizeof path, "/proc/self/fd/%d", file);
  check(linkat(AT_FDCWD, path, AT_FDCWD, name, AT_SYMLINK_FOLLOW), "link");
  return close(file), 1;
}

int main(int count, char **arguments) {
  if (count != 4) return fprintf(stderr, "usage: floor DIRECTORY FILE_KIB TOTAL_MIB\n"), 2;
  check(chdir(arguments[1]), arguments[1]);
  long size = atol(arguments[2]) << 10, files = (atol(arguments[3]) << 20) / size;
  double gb = files * size / 1e9;
  char *buffer = aligned_alloc(PAGE_BYTES, PIECE_BYTES), name[32];
  memset(buffer, 7, PIECE_BYTES);
  int directory = check(open(".", O_RDONLY), "open");
  puts("| method | write, s/GB | machine, s/GB | MB/s | read, s/GB | read, MB/s |");
  for (enum method method = BUFFERED; method < METHODS; method++) {
    check(syncfs(directory), "sync");
    double cpu = seconds(CLOCK_PROCESS_CPUTIME_ID), wall = seconds(CLOCK_MONOTONIC);
    double machine = machine_seconds();
    long stored = 0;
    while (stored < files && (sprintf(name, "%ld", stored), store(method, name, size, buffer))) {
      stored++;
    }
    if (stored < files) continue;
    check(syncfs(directory), "sync");
    printf("| %s | %.2f | %.2f | %.0f ", NAMES[method],
           (seconds(CLOCK_PROCESS_CPUTIME_ID) - cpu) / gb, (machine_seconds() - machine) / gb,
           1000 * gb / (seconds(CLOCK_MONOTONIC) - wall));
    cpu = seconds(CLOCK_PROCESS_CPUTIME_ID), wall = seconds(CLOCK_MONOTONIC);
    for (long i = 0; i < files; i++) {
      sprintf(name, "%ld", i);
      int file = check(open(name, O_RDONLY), "open");
      while (check(read(file, buffer, PIECE_BYTES), "read") > 0) {}
      close(file);
    }
    printf("| %.2f | %.0f |\n", (seconds(CLOCK_PROCESS_CPUTIME_ID) - cpu) / gb,
           1000 * gb / (seconds(CLOCK_MONOTONIC) - wall));
    for (long i = 0; i < files; i++) sprintf(name, "%ld", i), check(unlink(name), "unlink");
  }
}
