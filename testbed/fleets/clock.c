// Preloaded into seam-agent, so that it reads the clock of clock.py, and its timers wait for that clock.
#define _GNU_SOURCE
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define ALARM UINT64_MAX
static struct { _Atomic int64_t now_ns, alarm_ns; } *shared;

__attribute__((constructor)) static void attach(void) {
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, atoi(getenv("CLOCK_MEMORY")), 0);
}

int clock_gettime(clockid_t id, struct timespec *time) {
    if (!shared || (id != CLOCK_MONOTONIC && id != CLOCK_REALTIME)) return syscall(SYS_clock_gettime, id, time);
    // Each reading takes a moment, or code that spins until the clock moves would never end.
    // Only this process sees that, so a gateway that starts does not delay one that serves.
    static _Atomic int64_t drift_ns;
    int64_t now = shared->now_ns + (drift_ns += 100);
    *time = (struct timespec){now / 1000000000, now % 1000000000};
    return 0;
}

int epoll_create1(int flags) {
    int epoll = syscall(SYS_epoll_create1, flags);
    struct epoll_event alarm = {EPOLLIN | EPOLLET, {.u64 = ALARM}};
    epoll_ctl(epoll, EPOLL_CTL_ADD, atoi(getenv("CLOCK_ALARM")), &alarm);
    return epoll;
}

int epoll_wait(int epoll, struct epoll_event *events, int capacity, int timeout_ms) {
    int64_t due = shared->now_ns + timeout_ms * 1000000LL, set = shared->alarm_ns;
    while (timeout_ms > 0 && due < set && !atomic_compare_exchange_weak(&shared->alarm_ns, &set, due)) {}
    int count = epoll_pwait(epoll, events, capacity, timeout_ms ? -1 : 0, NULL);
    for (int at = 0; at < count; at++)
        if (events[at].data.u64 == ALARM) events[at] = events[--count];
    return count;
}
