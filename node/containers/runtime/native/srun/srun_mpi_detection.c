#include "srun_mpi_detection.h"

#include <elf.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "srun_support.h"

enum { SCAN_BYTES = 4 << 20, SCANNED_WORDS = 16, SECTIONS_MAX = 128 };

/* Mapping a file would cost more than reading the few pages that a typical program needs. */
static char text[SCAN_BYTES + 1];

/* Opening a named pipe or a device among a command's arguments could have effects. */
static int open_regular(const char *path) {
    struct stat status;
    return stat(path, &status) == 0 && S_ISREG(status.st_mode) ? open(path, O_RDONLY | O_CLOEXEC) : -1;
}

/* Read a part of a file into `text`, and return its size. */
static size_t read_text(int file, size_t size, off_t offset) {
    ssize_t length = pread(file, text, size < SCAN_BYTES ? size : SCAN_BYTES, offset);
    size = length < 0 ? 0 : length;
    text[size] = 0;
    return size;
}

/* Classify a program by the null-terminated library and symbol names in `text`. mpi_detection.py has this list. */
static enum mpi_use classify_names(size_t size) {
    const char *calls[] = {"comm_spawn", "comm_connect", "comm_accept", "publish_name", "lookup_name", "session_init"};
    if (!memmem(text, size, "\0libmpi", 7)) {
        return NO_MPI;
    }
    for (const char *name = text; name < text + size; name += strlen(name) + 1) {
        for (size_t each = 0; !strncasecmp(name, "mpi_", 4) && each < sizeof calls / sizeof *calls; each++) {
            if (!strncasecmp(name + 4, calls[each], strlen(calls[each]))) {
                return DYNAMIC_MPI;
            }
        }
    }
    return STATIC_MPI;
}

/* Read the strings of a 64-bit ELF file's dynamic section into `text`, and return their size. */
static size_t read_names(int file) {
    Elf64_Ehdr header;
    Elf64_Shdr sections[SECTIONS_MAX];
    if (pread(file, &header, sizeof header, 0) != sizeof header || memcmp(header.e_ident, ELFMAG, SELFMAG) ||
        header.e_ident[EI_CLASS] != ELFCLASS64) {
        return 0;
    }
    ssize_t count = pread(file, sections, sizeof sections, header.e_shoff) / (ssize_t)sizeof *sections;
    for (int index = 0; index < count && index < header.e_shnum; index++) {
        if (sections[index].sh_type == SHT_DYNAMIC && sections[index].sh_link < count) {
            const Elf64_Shdr *names = &sections[sections[index].sh_link];
            return read_text(file, names->sh_size, names->sh_offset);
        }
    }
    return 0;
}

/* Open an executable file, or return -1. A name without a slash is searched in PATH. */
static int open_program(const char *name) {
    static char path[PATH_LENGTH];
    const char *at = strchr(name, '/') || !getenv("PATH") ? "" : getenv("PATH");
    for (int length, there = 0; !there; at += length + (at[length] == ':')) {
        length = strcspn(at, ":");
        snprintf(path, sizeof path, "%.*s%s%s", length, at, length ? "/" : "", name);
        there = access(path, X_OK) == 0;
        if (!there && !at[length]) {
            return -1;
        }
    }
    return open_regular(path);
}

enum mpi_use links_mpi(const char *name) {
    int file = open_program(name);
    size_t size = read_names(file);
    close_file(&file);
    return classify_names(size);
}

/* Return whether a word names a script, or is an interpreter's option for a command or a module. */
static int is_script(const char *word) {
    const char *suffix = strrchr(word, '.') ? strrchr(word, '.') : word;
    int file = open_program(word);
    read_text(file, 2, 0);
    close_file(&file);
    return !strcmp(text, "#!") || !strcmp(suffix, ".py") || !strcmp(suffix, ".sh") || !strcmp(word, "-c") ||
           !strcmp(word, "-m");
}

int may_wrap_dynamic_mpi(char **words) {
    for (int index = 0; index < SCANNED_WORDS && words[index]; index++) {
        if (is_script(words[index]) || (index && links_mpi(words[index]) == DYNAMIC_MPI)) {
            return 1;
        }
    }
    return 0;
}

/* mpi.py has the same prefixes, and makes the final decision. */
int may_prefer_launcher(void) {
    const char *prefixes[] = {"SRUN_USE_MPIRUN=", "OMPI_MCA_rmaps_", "OMPI_MCA_orte_", "OMPI_MCA_mca_base_env_list",
                              "PRTE_MCA_rmaps_"};
    for (char **variable = environ; *variable; variable++) {
        for (size_t each = 0; each < sizeof prefixes / sizeof *prefixes; each++) {
            if (!strncmp(*variable, prefixes[each], strlen(prefixes[each]))) {
                return 1;
            }
        }
    }
    return 0;
}
