/* Preloaded into a worker under callgrind, so that it does the same work in every run. lockstep.py is the other side.
 *
 * Where the worker would wait for events, it reports on its standard input, a socket, and stops until the next command.
 * Its clocks move only by command, and its random bytes are a fixed sequence. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

enum { RUN, START, DUMP };
static int64_t elapsed_ms;
static time_t started_s;

/* The monotonic clock also starts at the Unix time. For the kernel, a thread's deadlines are then decades away. */
int clock_gettime(clockid_t clock, struct timespec *now) {
    if (clock == CLOCK_THREAD_CPUTIME_ID || clock == CLOCK_PROCESS_CPUTIME_ID)
        syscall(SYS_clock_gettime, clock, now); /* only these need a system call outside valgrind */
    if (!started_s)
        started_s = syscall(SYS_clock_gettime, CLOCK_REALTIME, now) ? 0 : now->tv_sec;
    *now = (struct timespec){started_s + elapsed_ms / 1000, elapsed_ms % 1000 * 1000000};
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return result ? *result = now.tv_sec : now.tv_sec;
}

ssize_t getrandom(void *buffer, size_t size, unsigned flags) {
    static __thread unsigned seed;
    ssize_t count = syscall(SYS_getrandom, buffer, size, flags);
    CALLGRIND_TOGGLE_COLLECT;
    for (ssize_t at = 0; at < count; at++)
        ((unsigned char *)buffer)[at] = rand_r(&seed);
    CALLGRIND_TOGGLE_COLLECT;
    return count;
}

static void await_command(void) {
    struct { int32_t action, advance_ms; } command;
    struct iovec idle = {"", 1}, reply = {&command, sizeof command};
    if (pwritev2(0, &idle, 1, -1, 0) != 1 || preadv2(0, &reply, 1, -1, 0) != sizeof command)
        _exit(1);
    elapsed_ms += command.advance_ms;
    if (command.action == START) {
        CALLGRIND_START_INSTRUMENTATION;
        CALLGRIND_TOGGLE_COLLECT; /* starting has turned it on */
    } else if (command.action == DUMP) {
        CALLGRIND_DUMP_STATS;
    }
}

/* This counts as one system call, however many commands it takes. While collection is off, callgrind omits system calls
 * only in functions that it has never counted, so the wait uses three that the worker does not call. */
int epoll_wait(int poller, struct epoll_event *events, int size, int timeout_ms) {
    static __typeof__(epoll_wait) *original;
    if (!original)
        original = dlsym(RTLD_NEXT, "epoll_wait");
    int64_t deadline_ms = timeout_ms < 0 ? INT64_MAX : elapsed_ms + timeout_ms;
    int count = original(poller, events, size, 0);
    CALLGRIND_TOGGLE_COLLECT;
    while (count == 0 && elapsed_ms < deadline_ms) {
        await_command();
        count = epoll_pwait(poller, events, size, 0, NULL);
    }
    CALLGRIND_TOGGLE_COLLECT;
    return count;
}
