/* A preloaded library that moves the wall clock of a process by the seconds in OFFSET_FILE. clock.rs compiles it.
 *
 * Overriding libc, as libfaketime does, is not enough: Go programs call the vDSO themselves, and Sampan arms its timers
 * with raw system calls. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/timex.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>

#ifndef __x86_64__
#error "the test clock needs x86-64"
#endif

#define VDSO_SIZE 8192
#define MAX_DESCRIPTORS 2048
#define JMP_RELATIVE 0xe9

static const int64_t no_offset;
static const volatile int64_t *offset = &no_offset;

static void require(int holds, const char *what) {
    if (holds) return;
    fprintf(stderr, "test clock: cannot %s: %m\n", what);
    _exit(97);
}

/* A system call that leaves errno alone, as signal handlers and Go's threads need. */
static long raw_syscall(long number, long first, long second, long third, long fourth) {
    register long r10 __asm__("r10") = fourth;
    __asm__ volatile("syscall" : "+a"(number) : "D"(first), "S"(second), "d"(third), "r"(r10) : "rcx", "r11", "memory");
    return number;
}

static int shifted_gettime(clockid_t clock, struct timespec *now) {
    int error = raw_syscall(SYS_clock_gettime, clock, (long)now, 0, 0);
    if (!error && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += *offset;
    return error;
}

time_t time(time_t *result) {
    struct timespec now;
    shifted_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    shifted_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(result, &now);
    return 0;
}

/* The clock counts as synchronised while a file says so. */
int adjtimex(struct timex *state) {
    state->maxerror = access("/run/clock-synchronised", F_OK) == 0 ? 0 : 16000000;
    return state->maxerror ? TIME_ERROR : TIME_OK;
}

/* Overwrites the start of clock_gettime, in this process's copy of the vDSO, with a jump to shifted_gettime. */
static void redirect_vdso(void) {
    uint8_t *entry = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD), "__vdso_clock_gettime");
    require(entry != NULL, "find the vDSO");
    /* In some kernels the entry is itself a jump, and too short for ours. */
    if (entry[0] == JMP_RELATIVE) entry += 5 + *(int32_t *)(entry + 1);

    struct __attribute__((packed)) {
        uint8_t mov_to_rax[2];
        void *target;
        uint8_t jmp_rax[2];
    } jump = {{0x48, 0xb8}, shifted_gettime, {0xff, 0xe0}};
    void *vdso = (void *)getauxval(AT_SYSINFO_EHDR);
    require(mprotect(vdso, VDSO_SIZE, PROT_READ | PROT_WRITE | PROT_EXEC) == 0, "write to the vDSO");
    memcpy(entry, &jump, sizeof jump);
    mprotect(vdso, VDSO_SIZE, PROT_READ | PROT_EXEC);
}

/* Carries out a trapped timerfd_settime, with its date converted to the real clock. */
static void arm_timer(int signal, siginfo_t *info, void *context) {
    greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    struct itimerspec date = *(struct itimerspec *)registers[REG_RDX];
    date.it_value.tv_sec -= *offset;
    if (date.it_value.tv_sec < 1) date.it_value.tv_sec = 1;
    registers[REG_RAX] = raw_syscall(SYS_timerfd_settime, registers[REG_RDI], TFD_TIMER_ABSTIME, (long)&date, registers[REG_R10]);
}

/* Wakes every timerfd, as the kernel does when the clock is set. Other descriptors refuse the call. */
static void wake_timers(int signal) {
    struct itimerspec at_once = {.it_value.tv_nsec = 1};
    for (int descriptor = 0; descriptor < MAX_DESCRIPTORS; descriptor++) {
        raw_syscall(SYS_timerfd_settime, descriptor, 0, (long)&at_once, 0);
    }
}

/* Traps the timers that wait for a date. SIGURG announces a set clock, and does no harm before it has a handler. */
static void intercept_timers(void) {
    sigaction(SIGSYS, &(struct sigaction){.sa_sigaction = arm_timer, .sa_flags = SA_SIGINFO}, NULL);
    sigaction(SIGURG, &(struct sigaction){.sa_handler = wake_timers, .sa_flags = SA_RESTART}, NULL);

    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_timerfd_settime, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[1])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRAP),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    require(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter) == 0, "trap timers");
}

/* Files keep the real time, so restic would take the cache that it has just created for an old one, and remove it. */
static void keep_restic_cache(char **arguments) {
    for (; *arguments; arguments++) {
        if (strcmp(*arguments, "--cleanup-cache") == 0) *arguments = "--cleanup-cache=false";
    }
}

__attribute__((constructor)) static void start(int count, char **arguments) {
    const char *program = program_invocation_short_name;
    /* It becomes a container, and those keep the real time. */
    if (strncmp(program, "runc", 4) == 0 || strncmp(program, "crun", 4) == 0) return;

    int file = open(OFFSET_FILE, O_RDONLY | O_CLOEXEC);
    offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    require(offset != MAP_FAILED, "map " OFFSET_FILE);
    close(file);

    redirect_vdso();
    if (strstr(program, "sampan")) intercept_timers();
    if (strcmp(program, "restic") == 0) keep_restic_cache(arguments);
}
