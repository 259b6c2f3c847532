// What the guests of the DRBD soak run.
//
//   load commit FILE   checks the file's records, prints their number, and then appends one synced record after another,
//                      printing each new number
//   load hog MIB       holds that much memory
//   load loop DEVICE FILE   attaches a loop device with direct I/O, which busybox cannot do
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/loop.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <unistd.h>

#define WORDS 64

static void fill(long *record, long number) {
    for (int word = 0; word < WORDS; word++) record[word] = number * WORDS + word;
}

static void commit(const char *path) {
    long found[WORDS], record[WORDS], count = 0;
    int file = open(path, O_RDWR | O_CREAT, 0600);
    for (fill(record, 0); read(file, found, sizeof found) == sizeof found && !memcmp(found, record, sizeof found);) fill(record, ++count);
    dprintf(1, "found %ld\n", count);

    for (;; usleep(100000)) {
        if (pwrite(file, record, sizeof record, count * sizeof record) != sizeof record || fdatasync(file)) err(1, "%s", path);
        fill(record, ++count);
        dprintf(1, "synced %ld\n", count);
    }
}

static void hog(long mebibytes) {
    if (mmap(0, mebibytes << 20, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0) == MAP_FAILED) err(1, "mmap");
    pause();
}

static void attach_loop(const char *path, const char *file) {
    int device = open(path, O_RDWR);
    if (ioctl(device, LOOP_SET_FD, open(file, O_RDWR)) || ioctl(device, LOOP_SET_DIRECT_IO, 1)) err(1, "%s", path);
}

int main(int count, char **arguments) {
    if (count == 3 && !strcmp(arguments[1], "commit")) commit(arguments[2]);
    else if (count == 3 && !strcmp(arguments[1], "hog")) hog(atol(arguments[2]));
    else if (count == 4 && !strcmp(arguments[1], "loop")) attach_loop(arguments[2], arguments[3]);
    else errx(2, "unknown command");
}
