// Usage: probe HOW PATH. Accesses a file from a second thread, and prints what it learns.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static void *access_file(void *arguments) {
    const char *how = ((char **)arguments)[1], *path = ((char **)arguments)[2];
    struct stat status;
    struct statx extended;
    if (!strcmp(how, "map")) {
        int file = open(path, O_RDONLY);
        if (file >= 0 && !fstat(file, &status) && S_ISREG(status.st_mode) && status.st_size > 0)
            printf("%.30s", (char *)mmap(NULL, 30, PROT_READ, MAP_PRIVATE, file, 0));
    } else if (!strcmp(how, "path")) {
        if (!fstat(open(path, O_PATH), &status)) printf("%ld", (long)status.st_size);
    } else if (!strcmp(how, "statx")) {
        if (!statx(AT_FDCWD, path, AT_STATX_DONT_SYNC, STATX_SIZE, &extended))
            printf("%ld", (long)extended.stx_size);
    } else if (!strcmp(how, "exchange")) {
        renameat2(AT_FDCWD, path, AT_FDCWD, "a", RENAME_EXCHANGE);
    }
    printf(" %d\n", errno);
    return NULL;
}

int main(int count, char **arguments) {
    pthread_t thread;
    return count != 3 || pthread_create(&thread, NULL, access_file, arguments) ||
           pthread_join(thread, NULL);
}
