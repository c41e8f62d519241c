/*
 * For LD_PRELOAD: makes the threads of Python programs late at random, as a busy machine does now and then.
 *
 * A thread pauses after it has waited, sent or received. It does not hold the GIL then, so other threads overtake it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define ONE_CALL_IN 5
#define SHORT_S 0.02
#define ONE_LONG_IN 25
#define LONG_S 0.4
#define REST 3 /* after a pause, a thread is left alone for so many times its length */

static void pause_by_chance(void) {
    static __thread double rests_until;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    double now_s = now.tv_sec + now.tv_nsec / 1e9;
    unsigned seed = now.tv_nsec;
    if (now_s < rests_until || rand_r(&seed) % ONE_CALL_IN || !strstr(program_invocation_short_name, "python"))
        return;
    double most_s = rand_r(&seed) % ONE_LONG_IN ? SHORT_S : LONG_S;
    double pause_s = most_s * rand_r(&seed) / RAND_MAX;
    rests_until = now_s + (1 + REST) * pause_s;
    int error = errno;
    nanosleep(&(struct timespec){0, pause_s * 1e9}, NULL);
    errno = error;
}

/* All of these take at most five integers or pointers, which are passed in registers. */
#define LATE(name)                                              \
    long name(long a, long b, long c, long d, long e) {         \
        static long (*real)(long, long, long, long, long);      \
        if (!real) real = dlsym(RTLD_NEXT, #name);              \
        long result = real(a, b, c, d, e);                      \
        pause_by_chance();                                      \
        return result;                                          \
    }

LATE(epoll_wait)
LATE(poll)
LATE(recv)
LATE(send)
LATE(sem_clockwait)
LATE(sem_wait)
