/* Measures the machine's minimum for the longest turn: the most CPU time that is charged to a thread
 * for one step of a few microseconds, in which it touches one new page. Memory grows as the index of
 * `scripts/bench scaling index` does, to 500 MB. Interrupts and the hypervisor cause the peaks. */
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

enum { PAGE_BYTES = 4096, PAGES = 125000, STEPS_PER_PAGE = 300 };

static double cpu_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

int main(void) {
  volatile char *memory = malloc((size_t)PAGES * PAGE_BYTES);
  double start = cpu_ms(), before = start, longest = 0;
  int long_steps = 0;
  for (long step = 0; step < (long)PAGES * STEPS_PER_PAGE; step++) {
    memory[step / STEPS_PER_PAGE * PAGE_BYTES] = 1;
    double now = cpu_ms();
    if (now - before > longest) longest = now - before;
    long_steps += now - before > 1;
    before = now;
  }
  printf("in %.0f s: the longest step took %.1f ms, and %d took over 1 ms\n", (before - start) / 1e3,
         longest, long_steps);
}
