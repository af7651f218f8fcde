// One bug for each name on the command line, for sanitizers and debuggers.
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static int counter;
static int* volatile kept;

static void* count(void* unused) {
  counter++;
  return unused;
}

int main(int argc, char** argv) {
  const char* bug = argc > 1 ? argv[1] : "none";
  if (!strcmp(bug, "leak")) {
    kept = malloc(40);
    kept = NULL;
  } else if (!strcmp(bug, "overflow")) {
    kept = malloc(4 * sizeof(int));
    kept[argc + 2] = 1;
    free(kept);
  } else if (!strcmp(bug, "free")) {
    kept = malloc(sizeof(int));
    free(kept);
    *kept = 1;
  } else if (!strcmp(bug, "undefined")) {
    printf("%d\n", 0x7fffffff + argc);
  } else if (!strcmp(bug, "race")) {
    pthread_t threads[2];
    for (int i = 0; i < 2; i++) pthread_create(&threads[i], NULL, count, NULL);
    for (int i = 0; i < 2; i++) pthread_join(threads[i], NULL);
  } else if (!strcmp(bug, "abort")) {
    abort();
  } else if (!strcmp(bug, "crash")) {
    raise(SIGSEGV);
  }
  puts("end");
  return 0;
}
