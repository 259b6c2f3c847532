// Preloaded into a server: every sync takes two seconds while the file named by SLOW_SYNC exists.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int slowly(long call, int fd) {
    const char *flag = getenv("SLOW_SYNC");
    if (flag && access(flag, F_OK) == 0) sleep(2);
    return syscall(call, fd);
}

int fsync(int fd) { return slowly(SYS_fsync, fd); }
int fdatasync(int fd) { return slowly(SYS_fdatasync, fd); }
