// boot ROOT [SOURCE TARGET]...
//
// Runs the directory ROOT as a machine with its own mounts, processes and network, until standard input ends. Of the host it
// sees only the programs, read-only, so that a purge that goes wrong can remove nothing but ROOT. Each pair is one more bind
// mount: SOURCE is a path of the host, and TARGET one of the machine. Prints the PID of the machine's first process.
#define _GNU_SOURCE
#include <err.h>
#include <net/if.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define MUST(call) do { if ((call) < 0) err(1, "%s", #call); } while (0)

static const char *const READ_ONLY[] = {
    "/bin", "/sbin", "/lib", "/lib64", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/usr/libexec", "/etc/alternatives", "/dev",
};

// `target` is absolute in the machine, whose root is the working directory.
static void attach(const char *source, const char *target, const char *type, unsigned long flags) {
    mkdir(target + 1, 0755);
    if (mount(source, target + 1, type, flags, NULL) < 0) err(1, "cannot mount %s", target);
}

static void bring_up_loopback(void) {
    struct ifreq request = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    MUST(ioctl(socket(AF_INET, SOCK_DGRAM, 0), SIOCSIFFLAGS, &request));
}

int main(int count, char **arguments) {
    // The first process is the only one in the new mount namespace, so that its mounts end with it.
    pid_t first = syscall(SYS_clone, CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWUTS | SIGCHLD, 0, 0, 0, 0);
    MUST(first);
    if (first > 0) return waitpid(first, NULL, 0) < 0;

    char pid[16] = "";
    MUST(readlink("/proc/self", pid, sizeof pid - 1));
    MUST(mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL));
    MUST(mount(arguments[1], arguments[1], NULL, MS_BIND, NULL));
    MUST(chdir(arguments[1]));

    for (size_t index = 0; index < sizeof READ_ONLY / sizeof *READ_ONLY; index++) {
        if (access(READ_ONLY[index], F_OK) < 0) continue;
        attach(READ_ONLY[index], READ_ONLY[index], NULL, MS_BIND);
        attach(NULL, READ_ONLY[index], NULL, MS_BIND | MS_REMOUNT | MS_RDONLY);
    }
    attach("proc", "/proc", "proc", 0);
    attach("sysfs", "/sys", "sysfs", MS_RDONLY);
    attach("tmpfs", "/run", "tmpfs", 0);
    for (int index = 2; index + 1 < count; index += 2) attach(arguments[index], arguments[index + 1], NULL, MS_BIND | MS_REC);

    MUST(syscall(SYS_pivot_root, ".", "."));
    MUST(umount2(".", MNT_DETACH));
    MUST(chdir("/"));
    MUST(mount(NULL, "/", NULL, MS_REC | MS_SHARED, NULL));
    MUST(sethostname("pi", 2));
    bring_up_loopback();

    // Orphans are reaped.
    signal(SIGCHLD, SIG_IGN);
    dprintf(STDOUT_FILENO, "%s\n", pid);
    while (getchar() != EOF) {}
    return 0;
}
