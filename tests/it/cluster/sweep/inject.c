// inject LOG PATTERN KINDS WHEN PROGRAM [ARGUMENT]...
//
// Becomes PROGRAM, and makes its system calls on the paths that match PATTERN fail with EIO. A seccomp filter hands the calls to a
// supervisor, so static builds and raw system calls are covered. The children of PROGRAM are left alone.
//
//   PATTERN  a glob; empty for every path
//   KINDS    some of stat,open,read,create,write,sync,rename,remove
//   WHEN     `always`, `never`, or N to fail only the Nth matching call
//   LOG      gets the line `KIND PATH` for each failed call, and with `never` for each matching one
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <unistd.h>

#define MUST(call) do { if ((call) < 0) err(1, "%s", #call); } while (0)
#define NONE (-1)
// SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, which older headers lack: no signal repeats a call that was counted already.
#define UNINTERRUPTED (1UL << 5)

// A system call, and the arguments that hold its descriptor, its path and its open flags. A call on two files has two rows.
struct call { int number; const char *kind; int descriptor, path, flags; };

static const struct call CALLS[] = {
    {SYS_statx, "stat", 0, 1, NONE},
    {SYS_newfstatat, "stat", 0, 1, NONE},
    {SYS_faccessat, "stat", 0, 1, NONE},
    {SYS_faccessat2, "stat", 0, 1, NONE},
    {SYS_readlinkat, "stat", 0, 1, NONE},
    {SYS_openat, "open", 0, 1, 2},
    {SYS_openat, "create", 0, 1, 2},
    {SYS_read, "read", 0, NONE, NONE},
    {SYS_readv, "read", 0, NONE, NONE},
    {SYS_pread64, "read", 0, NONE, NONE},
    {SYS_getdents64, "read", 0, NONE, NONE},
    {SYS_copy_file_range, "read", 0, NONE, NONE},
    {SYS_sendfile, "read", 1, NONE, NONE},
    {SYS_mkdirat, "create", 0, 1, NONE},
    {SYS_linkat, "create", 2, 3, NONE},
    {SYS_symlinkat, "create", 1, 2, NONE},
    {SYS_write, "write", 0, NONE, NONE},
    {SYS_writev, "write", 0, NONE, NONE},
    {SYS_pwrite64, "write", 0, NONE, NONE},
    {SYS_ftruncate, "write", 0, NONE, NONE},
    {SYS_fallocate, "write", 0, NONE, NONE},
    {SYS_copy_file_range, "write", 2, NONE, NONE},
    {SYS_sendfile, "write", 0, NONE, NONE},
    {SYS_fsync, "sync", 0, NONE, NONE},
    {SYS_fdatasync, "sync", 0, NONE, NONE},
    {SYS_syncfs, "sync", 0, NONE, NONE},
    {SYS_renameat, "rename", 2, 3, NONE},
    {SYS_renameat2, "rename", 2, 3, NONE},
    {SYS_unlinkat, "remove", 0, 1, NONE},
#ifdef SYS_open
    {SYS_stat, "stat", NONE, 0, NONE},
    {SYS_lstat, "stat", NONE, 0, NONE},
    {SYS_access, "stat", NONE, 0, NONE},
    {SYS_readlink, "stat", NONE, 0, NONE},
    {SYS_open, "open", NONE, 0, 1},
    {SYS_open, "create", NONE, 0, 1},
    {SYS_mkdir, "create", NONE, 0, NONE},
    {SYS_link, "create", NONE, 1, NONE},
    {SYS_symlink, "create", NONE, 1, NONE},
    {SYS_rename, "rename", NONE, 1, NONE},
    {SYS_unlink, "remove", NONE, 0, NONE},
    {SYS_rmdir, "remove", NONE, 0, NONE},
#endif
};
#define COUNT (sizeof CALLS / sizeof *CALLS)

static const char *pattern, *kinds, *when;

// Writes the absolute path that a call is about to `path`. False if it has none.
static int path_of(const struct seccomp_notif *request, const struct call *call, char path[2 * PATH_MAX]) {
    char name[PATH_MAX] = "", link[64];
    if (call->path != NONE) {
        struct iovec local = {name, sizeof name - 1}, remote = {(void *)request->data.args[call->path], sizeof name - 1};
        // An empty name asks for the metadata of an open file, which the kernel has in memory.
        if (process_vm_readv(request->pid, &local, 1, &remote, 1, 0) < 0 || !*name) return 0;
    }

    ssize_t length = 0;
    if (*name != '/') {
        int descriptor = call->descriptor == NONE ? AT_FDCWD : (int)request->data.args[call->descriptor];
        snprintf(link, sizeof link, descriptor == AT_FDCWD ? "/proc/%d/cwd" : "/proc/%d/fd/%d", request->pid, descriptor);
        length = readlink(link, path, PATH_MAX - 1);
        if (length < 0 || *path != '/') return 0;
        if (*name && length > 1) path[length++] = '/';
    }
    length += sprintf(path + length, "%s", name);
    while (length > 1 && path[length - 1] == '/') path[--length] = 0;
    return 1;
}

// Whether the call does what its row says: an open either reads or creates, and only what exists can be removed.
static int is_of_kind(const struct seccomp_notif *request, const struct call *call, const char *path) {
    int is_create = !strcmp(call->kind, "create"), is_remove = !strcmp(call->kind, "remove");
    if (call->flags == NONE && !is_create && !is_remove) return 1;

    struct stat entry;
    int exists = lstat(path, &entry) == 0;
    if (call->flags == NONE) return exists == is_remove;
    int flags = request->data.args[call->flags];
    return is_create == ((flags & O_TRUNC) || ((flags & O_CREAT) && !exists));
}

static int must_fail(const struct seccomp_notif *request, int log) {
    static int matches;
    for (const struct call *call = CALLS; call < CALLS + COUNT; call++) {
        char path[2 * PATH_MAX];
        if (call->number != request->data.nr || !strstr(kinds, call->kind) || !path_of(request, call, path)) continue;
        if ((*pattern && fnmatch(pattern, path, FNM_PATHNAME)) || !is_of_kind(request, call, path)) continue;

        int fails = !strcmp(when, "always") || ++matches == atoi(when);
        if (fails || !strcmp(when, "never")) dprintf(log, "%s %s\n", call->kind, path);
        if (fails) return 1;
    }
    return 0;
}

// Answers until the last process with the filter has ended.
static void supervise(int listener, pid_t program, int log) {
    // SECCOMP_IOCTL_NOTIF_SET_FLAGS: caller and supervisor hand the CPU straight to each other. Older kernels are only slower.
    ioctl(listener, SECCOMP_IOW(4, __u64), 1);
    struct pollfd waiting = {listener, POLLIN, 0};
    while (poll(&waiting, 1, -1) < 0 || !(waiting.revents & POLLHUP)) {
        struct seccomp_notif request = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request) < 0) continue;

        struct seccomp_notif_resp response = {.id = request.id};
        int is_program = syscall(SYS_tgkill, program, request.pid, 0) == 0;
        if (is_program && must_fail(&request, log)) {
            response.error = -EIO;
        } else {
            response.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        }
        // This fails if the caller was killed meanwhile.
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
}

static int install_filter(void) {
    struct sock_filter filter[2 * COUNT + 2], *next = filter;
    *next++ = (struct sock_filter)BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr));
    for (const struct call *call = CALLS; call < CALLS + COUNT; call++) {
        if (!strstr(kinds, call->kind)) continue;
        *next++ = (struct sock_filter)BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call->number, 0, 1);
        *next++ = (struct sock_filter)BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF);
    }
    *next++ = (struct sock_filter)BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);

    struct sock_fprog program = {next - filter, filter};
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER | UNINTERRUPTED, &program);
}

int main(int count, char **arguments) {
    if (count < 6) errx(2, "usage: inject LOG PATTERN KINDS WHEN PROGRAM [ARGUMENT]...");
    pattern = arguments[2];
    kinds = arguments[3];
    when = arguments[4];
    int log, channel[2], listener;
    MUST(log = open(arguments[1], O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600));
    MUST(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, channel));

    // The message that carries the filter's descriptor to the supervisor.
    union { char bytes[CMSG_SPACE(sizeof listener)]; struct cmsghdr header; } control = {0};
    struct iovec content = {&(char){0}, 1};
    struct msghdr message = {.msg_iov = &content, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};

    // The supervisor is a grandchild, so that PROGRAM has no child that it did not start.
    pid_t program = getpid(), child = fork();
    MUST(child);
    if (child == 0) {
        close(channel[1]);
        if (fork() == 0 && recvmsg(channel[0], &message, 0) > 0) {
            memcpy(&listener, CMSG_DATA(&control.header), sizeof listener);
            supervise(listener, program, log);
        }
        _exit(0);
    }
    MUST(waitpid(child, NULL, 0));

    MUST(listener = install_filter());
    control.header = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof listener), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(&control.header), &listener, sizeof listener);
    MUST(sendmsg(channel[1], &message, 0));
    execv(arguments[5], arguments + 5);
    err(127, "cannot run %s", arguments[5]);
}
