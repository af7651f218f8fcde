/* Measures the kernel's minimum for the shape `many-outputs`: reading and deleting its files, in the
 * working directory. It uses no code of the project, and neither hashes nor stores them. */
#include <dirent.h>
#include <err.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { FILES = 5000, FILE_BYTES = 100, ROUNDS = 10 };
static const char COMMAND[] = "mkdir out && head -c 500000 /dev/urandom | split -b 100 -d -a 4 - out/part";
static struct dirent entries[FILES];

static int by_inode(const void *one, const void *other) {
  ino_t a = ((const struct dirent *)one)->d_ino, b = ((const struct dirent *)other)->d_ino;
  return (a > b) - (a < b);
}

static double cpu_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

int main(void) {
  double reading = 0, deleting = 0;
  for (int round = 0; round < ROUNDS; round++) {
    if (system(COMMAND) != 0) errx(1, "creating the files failed");
    double start = cpu_ms();
    DIR *directory = opendir("out");
    if (!directory) err(1, "opendir");
    int count = 0;
    for (struct dirent *entry; count < FILES && (entry = readdir(directory));) {
      if (entry->d_name[0] == '.') continue;
      entries[count].d_ino = entry->d_ino;
      strcpy(entries[count++].d_name, entry->d_name);
    }
    qsort(entries, count, sizeof *entries, by_inode); /* the fastest order on ext4 */
    for (int at = 0; at < count; at++) {
      char content[FILE_BYTES];
      int file = openat(dirfd(directory), entries[at].d_name, O_RDONLY);
      if (read(file, content, FILE_BYTES) != FILE_BYTES) err(1, "read");
      close(file);
    }
    double middle = cpu_ms();
    for (int at = 0; at < count; at++)
      if (unlinkat(dirfd(directory), entries[at].d_name, 0) != 0) err(1, "unlink");
    closedir(directory);
    if (rmdir("out") != 0) err(1, "rmdir");
    reading += middle - start;
    deleting += cpu_ms() - middle;
  }
  printf("The kernel alone needs %.0f ms to read the files of `many-outputs`, and %.0f ms to delete them.\n",
         reading / ROUNDS, deleting / ROUNDS);
  return 0;
}
