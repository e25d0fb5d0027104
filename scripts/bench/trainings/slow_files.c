/* An LD_PRELOAD library that simulates a network file system. It delays each open and stat below the directories in
 * SLOW_FILES by SLOW_FILES_US microseconds. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static void ask_over_the_network(const char *path) {
    const char *folder = getenv("SLOW_FILES"), *pause = getenv("SLOW_FILES_US");
    while (path && pause && folder && *folder) {
        size_t length = strcspn(folder, ":");
        if (strncmp(path, folder, length) == 0 && (path[length] == '/' || path[length] == 0)) {
            usleep((useconds_t)atoi(pause));
            return;
        }
        folder += length + (folder[length] == ':');
    }
}

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

#define OPEN(name)                                                                                                     \
    int name(const char *path, int flags, ...) {                                                                       \
        va_list more;                                                                                                  \
        va_start(more, flags);                                                                                         \
        mode_t mode = va_arg(more, mode_t);                                                                            \
        va_end(more);                                                                                                  \
        ask_over_the_network(path);                                                                                    \
        return NEXT(name)(path, flags, mode);                                                                          \
    }

#define STAT(name, type)                                                                                               \
    int name(const char *path, struct type *about) {                                                                   \
        ask_over_the_network(path);                                                                                    \
        return NEXT(name)(path, about);                                                                                \
    }

#define STAT_AT(name, type)                                                                                            \
    int name(int folder, const char *path, struct type *about, int flags) {                                            \
        ask_over_the_network(path);                                                                                    \
        return NEXT(name)(folder, path, about, flags);                                                                 \
    }

OPEN(open)
OPEN(open64)
STAT(stat, stat)
STAT(stat64, stat64)
STAT(lstat, stat)
STAT(lstat64, stat64)
STAT_AT(fstatat, stat)
STAT_AT(fstatat64, stat64)

DIR *opendir(const char *path) {
    ask_over_the_network(path);
    return NEXT(opendir)(path);
}
