/* A FUSE file system that shows a directory with a limited bandwidth, which all readers and writers share.
 *
 *     slow_storage DIRECTORY BYTES_PER_SECOND COUNTERS MOUNT_POINT
 *
 * The file COUNTERS holds the bytes read and written, as two 64-bit integers. The kernel forgets a file's cached pages
 * at each open, and does not delay writes, so mmap() and every library are throttled and counted alike. */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 31
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse3/fuse.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define RESULT(call) ((call) < 0 ? -errno : 0)
/* The link may catch up by this much, so that the time between two requests does not lower the bandwidth. */
#define BURST_SECONDS 0.01

enum { READ, WRITTEN };
typedef struct fuse_file_info File;

static int root;
static double rate;
static double busy_until;
static uint64_t *counters;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static const char *relative(const char *path) { return path[1] ? path + 1 : "."; }

static int transfer(int counter, ssize_t bytes) {
    if (bytes < 0) return -errno;
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    double now = time.tv_sec + time.tv_nsec / 1e9;
    pthread_mutex_lock(&lock);
    counters[counter] += bytes;
    if (busy_until < now - BURST_SECONDS) busy_until = now - BURST_SECONDS;
    busy_until += bytes / rate;
    double wait = busy_until - now;
    pthread_mutex_unlock(&lock);
    if (wait > 0) usleep(wait * 1e6);
    return bytes;
}

static void *on_init(struct fuse_conn_info *connection, struct fuse_config *config) {
    config->use_ino = 1;
    config->attr_timeout = 0; /* the names of a hard link would otherwise disagree */
    connection->want &= ~FUSE_CAP_AUTO_INVAL_DATA;
    return NULL;
}

static int on_getattr(const char *path, struct stat *about, File *file) {
    return RESULT(file ? fstat(file->fh, about) : fstatat(root, relative(path), about, AT_SYMLINK_NOFOLLOW));
}

static int on_readdir(const char *path, void *buffer, fuse_fill_dir_t fill, off_t offset, File *file,
                      enum fuse_readdir_flags flags) {
    DIR *directory = fdopendir(openat(root, relative(path), O_RDONLY | O_DIRECTORY));
    if (!directory) return -ENOENT;
    for (struct dirent *entry; (entry = readdir(directory));) {
        struct stat about = {.st_ino = entry->d_ino, .st_mode = DTTOIF(entry->d_type)};
        fill(buffer, entry->d_name, &about, 0, 0);
    }
    return RESULT(closedir(directory));
}

static int on_create(const char *path, mode_t mode, File *file) {
    int descriptor = openat(root, relative(path), file->flags & ~O_DIRECT, mode);
    file->fh = descriptor;
    file->direct_io = (file->flags & O_ACCMODE) == O_WRONLY; /* a writer leaves nothing in the cache */
    return RESULT(descriptor);
}

static int on_open(const char *path, File *file) { return on_create(path, 0, file); }

static int on_read(const char *path, char *buffer, size_t size, off_t offset, File *file) {
    return transfer(READ, pread(file->fh, buffer, size, offset));
}

static int on_write(const char *path, const char *buffer, size_t size, off_t offset, File *file) {
    return transfer(WRITTEN, pwrite(file->fh, buffer, size, offset));
}

static int on_truncate(const char *path, off_t size, File *file) {
    return RESULT(file ? ftruncate(file->fh, size) : truncate(relative(path), size));
}

static int on_readlink(const char *path, char *buffer, size_t size) {
    ssize_t length = readlinkat(root, relative(path), buffer, size - 1);
    if (length >= 0) buffer[length] = 0;
    return RESULT(length);
}

static int on_rename(const char *from, const char *to, unsigned flags) {
    return RESULT(renameat2(root, relative(from), root, relative(to), flags));
}

static int on_utimens(const char *path, const struct timespec times[2], File *file) {
    return RESULT(utimensat(root, relative(path), times, AT_SYMLINK_NOFOLLOW));
}

static int on_release(const char *path, File *file) { return RESULT(close(file->fh)); }
static int on_mkdir(const char *path, mode_t mode) { return RESULT(mkdir(relative(path), mode)); }
static int on_rmdir(const char *path) { return RESULT(rmdir(relative(path))); }
static int on_unlink(const char *path) { return RESULT(unlink(relative(path))); }
static int on_link(const char *from, const char *to) { return RESULT(link(relative(from), relative(to))); }
static int on_symlink(const char *target, const char *path) { return RESULT(symlink(target, relative(path))); }
static int on_chmod(const char *path, mode_t mode, File *file) { return RESULT(chmod(relative(path), mode)); }
static int on_statfs(const char *path, struct statvfs *about) { return RESULT(fstatvfs(root, about)); }

static const struct fuse_operations operations = {
    .init = on_init, .getattr = on_getattr, .readdir = on_readdir, .create = on_create, .open = on_open,
    .read = on_read, .write = on_write, .truncate = on_truncate, .readlink = on_readlink, .rename = on_rename,
    .utimens = on_utimens, .release = on_release, .mkdir = on_mkdir, .rmdir = on_rmdir, .unlink = on_unlink,
    .link = on_link, .symlink = on_symlink, .chmod = on_chmod, .statfs = on_statfs,
};

int main(int count, char **arguments) {
    if (count != 5) return 2;
    root = open(arguments[1], O_RDONLY | O_DIRECTORY);
    rate = atof(arguments[2]);
    counters = mmap(NULL, 2 * sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, open(arguments[3], O_RDWR), 0);
    char *options[] = {arguments[0], NULL};
    struct fuse_args parsed = FUSE_ARGS_INIT(1, options);
    struct fuse *fuse = fuse_new(&parsed, &operations, sizeof operations, NULL);
    if (root < 0 || counters == MAP_FAILED || !fuse || fuse_mount(fuse, arguments[4]) || fchdir(root)) {
        perror("slow_storage");
        return 1;
    }
    umask(0);
    fuse_set_signal_handlers(fuse_get_session(fuse));
    fuse_loop_mt(fuse, 0);
    fuse_unmount(fuse);
    return 0;
}
