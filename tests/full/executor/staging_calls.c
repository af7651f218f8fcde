// Makes a seeded sequence of system calls on the files below its working directory, and prints
// every result and then the tree. The output is the same on all file systems that behave alike.
//
// A line that begins with ~ may differ on an overlay; docs/reference/inputs.md gives the reasons.
//
// Usage: calls SEED LEVEL UNNAMED, where UNNAMED is 1 to use O_TMPFILE.
// Every level may do anything to files that it has created. Inputs are
// only read at level 0. Level 1 also changes their modes, times and links. Level 2 rarely does
// anything else to them, and level 3 often.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <linux/fs.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

enum { CALLS = 80, PATHS_MAX = 8192, FILES = 6, MAPPED_BYTES = 4096 };
enum { INPUT_TIME = 946684800, SET_TIME = 1000000000 };
enum Use { READ, METADATA, CHANGE };

struct Path { char *name; int is_input, is_directory; };
struct File { int fd, is_input; };

static struct Path paths[PATHS_MAX];
static int path_count, level, next_name, uses_unnamed_files;
static const char *line_prefix = "";
static struct File files[FILES];
static uint64_t state;
static dev_t root_device;
// Inode numbers in the order of their first appearance.
static ino_t inodes[2 * PATHS_MAX];
static int inode_count;
static struct { char *bytes; int fd, number; } mapping;
// What each mapping has shown, and whether its file has a name at the end.
static struct { ino_t inode; unsigned long sum; int is_named; } mapped[CALLS + 1];
// Whether truncate(2) has succeeded, which changes a file without opening it.
static int has_truncated;

static unsigned below(unsigned end) {
  state = state * 6364136223846793005u + 1442695040888963407u;
  return (state >> 33) % end;
}

static long report(const char *call, const char *path, long result) {
  printf("%s%s %s: %ld %s\n", line_prefix, call, path, result, result < 0 ? strerrorname_np(errno) : "");
  return result;
}

static unsigned long hash(const char *bytes, long length, unsigned long sum) {
  for (long at = 0; at < length; at++) sum = sum * 31 + (unsigned char)bytes[at];
  return sum;
}

static int identity(ino_t inode) {
  for (int at = inode_count - 1; at >= 0; at--)
    if (inodes[at] == inode) return at;
  inodes[inode_count] = inode;
  return inode_count++;
}

// A new file may get the number of a deleted one.
static void note_created(int result, const struct stat *found) {
  if (result == 0) inodes[inode_count++] = found->st_ino;
}

static void print_stat(const char *call, const char *path, int result, const struct stat *found) {
  if (report(call, path, result) < 0) return;
  int is_directory = S_ISDIR(found->st_mode);
  long time = found->st_mtime == INPUT_TIME || found->st_mtime == SET_TIME ? found->st_mtime : 0;
  printf("%s  inode %d, same device %d, mode %o, owner %d:%d, time %ld, links %ld, size %ld\n",
         line_prefix, identity(found->st_ino), found->st_dev == root_device, found->st_mode, found->st_uid,
         found->st_gid, time, is_directory ? 0 : (long)found->st_nlink,
         is_directory ? 0 : (long)found->st_size);
}

static struct Path *add_path(char *name, int is_input, int is_directory) {
  if (path_count == PATHS_MAX) abort();
  paths[path_count] = (struct Path){name, is_input, is_directory};
  return &paths[path_count++];
}

static char *join(const char *directory, const char *name) {
  char *path;
  if (asprintf(&path, "%s/%s", directory, name) < 0) abort();
  return path;
}

// The test adds "ballast" only to influence how the other inputs are staged.
static int is_named(const struct dirent *entry) {
  return strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..") && strcmp(entry->d_name, "ballast");
}

// Visits the entries of a directory in the order of their names.
static void list(const char *directory, void (*visit)(char *, const struct dirent *)) {
  struct dirent **entries;
  int count = scandir(directory, &entries, is_named, alphasort);
  report("list", directory, count);
  for (int at = 0; at < count; at++) visit(join(directory, entries[at]->d_name), entries[at]);
}

static void add_input(char *path, const struct dirent *entry) {
  add_path(path, 1, entry->d_type == DT_DIR);
  if (entry->d_type == DT_DIR) list(path, add_input);
}

static void print_entry(char *path, const struct dirent *entry) {
  struct stat found;
  int result = lstat(path, &found);
  print_stat("entry", path, result, &found);
  if (result == 0) printf("  type %d\n~  d_ino %d\n", entry->d_type, entry->d_ino == found.st_ino);
}

static void print_tree(char *path, const struct dirent *entry) {
  static char bytes[1 << 16];
  print_entry(path, entry);
  if (entry->d_type == DT_DIR) return list(path, print_tree);
  unsigned long sum = hash(bytes, readlink(path, bytes, sizeof bytes), 0);
  int fd = open(path, O_RDONLY | O_NOFOLLOW);
  for (long length; (length = read(fd, bytes, sizeof bytes)) > 0;) sum = hash(bytes, length, sum);
  struct stat found;
  for (int at = 1; at <= mapping.number && fstat(fd, &found) == 0; at++)
    mapped[at].is_named |= mapped[at].inode == found.st_ino;
  close(fd);
  printf("  content %lx\n", sum);
}

static int may_use_input(enum Use use) {
  if (use == READ) return 1;
  if (use == METADATA) return level >= 1;
  return level == 3 || (level == 2 && below(20) == 0);
}

// One of the two paths that the program creates first is always a candidate.
static struct Path *pick(enum Use use, int needs_directory) {
  int wants_input = may_use_input(use) && below(3) > 0;
  for (int at = below(path_count);; at = (at + 1) % path_count) {
    struct Path *path = &paths[at];
    if (path->is_input == wants_input && (path->is_directory || !needs_directory)) return path;
  }
}

static char *new_name(void) {
  char name[16];
  snprintf(name, sizeof name, "new%d", next_name++);
  return join(pick(READ, 1)->name, name);
}

static void keep_open(int fd, int is_input) {
  if (fd < 0) return;
  struct File *file = &files[below(FILES)];
  close(file->fd);
  *file = (struct File){fd, is_input};
}

static void create(const char *name) {
  struct stat found;
  int fd = open(name, O_RDWR | O_CREAT | O_EXCL, 0644);
  if (report("create", name, fd < 0 ? -1 : 0) < 0) return;
  note_created(fstat(fd, &found), &found);
  report("write", name, write(fd, name, strlen(name)));
  add_path((char *)name, 0, 0);
  keep_open(fd, 0);
}

static void make(char *name, int is_directory) {
  struct stat found;
  // There is nothing to pick before the first directory is made.
  const char *target = is_directory ? NULL : strrchr(pick(READ, 0)->name, '/');
  int result = is_directory ? mkdir(name, 0755) : symlink(target ? target + 1 : ".", name);
  if (report(is_directory ? "mkdir" : "symlink", name, result) < 0) return;
  note_created(lstat(name, &found), &found);
  add_path(name, 0, is_directory);
}

static void create_unnamed(void) {
  struct stat found;
  char *directory = pick(READ, 1)->name, *name = new_name(), link[32];
  int fd = open(directory, O_RDWR | O_TMPFILE, 0644);
  if (report("O_TMPFILE", directory, fd < 0 ? -1 : 0) < 0) return;
  note_created(fstat(fd, &found), &found);
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  report("linkat", name, linkat(AT_FDCWD, link, AT_FDCWD, name, AT_SYMLINK_FOLLOW));
  add_path(name, 0, 0);
  keep_open(fd, 0);
}

// For the calls by which an overlay may renew a modification time although they change nothing.
static void restore_time(const char *path, const struct stat *before) {
  struct stat after;
  int is_renewed = stat(path, &after) == 0 && memcmp(&after.st_mtim, &before->st_mtim, sizeof after.st_mtim);
  printf("~  time renewed %d\n", is_renewed);
  if (is_renewed) utimensat(AT_FDCWD, path, (struct timespec[]){{0, UTIME_OMIT}, before->st_mtim}, 0);
}

static void open_path(void) {
  static const int changing[] = {O_RDWR, O_RDWR, O_WRONLY | O_APPEND, O_RDWR | O_TRUNC};
  int flags = below(2) ? O_RDONLY : changing[below(4)];
  struct Path *path = pick(flags == O_RDONLY ? READ : CHANGE, 0);
  int is_direct = level >= 2 && below(40) == 0;
  struct stat before;
  stat(path->name, &before);
  int fd = open(path->name, flags | (is_direct ? O_DIRECT : 0));
  report("open", path->name, fd < 0 ? -1 : flags);
  if (flags != O_RDONLY && !(flags & O_TRUNC) && fd >= 0) restore_time(path->name, &before);
  if (is_direct) close(fd); else keep_open(fd, path->is_input);
}

static void move(void) {
  static const unsigned flags[] = {0, 0, RENAME_NOREPLACE, RENAME_EXCHANGE};
  struct Path *from = pick(CHANGE, below(3) == 0);
  char *to = below(2) ? pick(CHANGE, 0)->name : new_name();
  unsigned flag = flags[below(4)];
  char *parent = dirname(strdup(from->name));
  struct stat before;
  stat(parent, &before);
  int result = flag ? renameat2(AT_FDCWD, from->name, AT_FDCWD, to, flag) : rename(from->name, to);
  if (report(from->name, to, result) == 0) add_path(to, from->is_input, from->is_directory);
  else if (errno == ENOTEMPTY) restore_time(parent, &before);
}

static void call_on_path(void) {
  const struct timespec times[] = {{SET_TIME, 0}, {SET_TIME, 0}};
  const mode_t modes[] = {0755, 0755, 0700, 0644, 0555};
  struct stat found;
  struct Path *path;
  char *name, value[8];
  switch (below(19)) {
  case 0: name = pick(READ, 0)->name; print_stat("stat", name, stat(name, &found), &found); break;
  case 1: list(pick(READ, 1)->name, print_entry); break;
  case 2: name = pick(READ, 0)->name; report("access", name, access(name, below(8))); break;
  case 3: create(new_name()); break;
  case 4: make(new_name(), below(3) > 0); break;
  case 5: if (below(8) == 0 && uses_unnamed_files) create_unnamed(); break;
  case 6: case 7: case 8: case 9: open_path(); break;
  case 10: case 11: move(); break;
  case 12:
    path = pick(METADATA, 0);
    name = new_name();
    if (report("link", path->name, link(path->name, name)) == 0) add_path(name, path->is_input, 0);
    break;
  case 13:
    path = pick(CHANGE, 0);
    report("remove", path->name, path->is_directory ? rmdir(path->name) : unlink(path->name));
    break;
  case 14: name = pick(METADATA, 0)->name; report("chmod", name, chmod(name, modes[below(5)])); break;
  case 15: name = pick(METADATA, 0)->name; report("times", name, utimensat(AT_FDCWD, name, times, 0)); break;
  case 16: name = pick(CHANGE, 0)->name; has_truncated |= !report("truncate", name, truncate(name, below(20))); break;
  case 17: name = pick(METADATA, 0)->name; report("setxattr", name, setxattr(name, "user.a", "1", 1, 0)); break;
  case 18: name = pick(READ, 0)->name; report("getxattr", name, getxattr(name, "user.a", value, 8)); break;
  }
}

static void map(int fd, ino_t inode) {
  char *bytes = mmap(NULL, MAPPED_BYTES, PROT_READ, MAP_SHARED, fd, 0);
  if (report("mmap", "", bytes == MAP_FAILED ? -1 : 0) < 0) return;
  mapping.bytes = bytes;
  mapping.fd = dup(fd);
  mapped[++mapping.number].inode = inode;
}

static void read_mapping(void) {
  struct stat found;
  // Reading beyond the end of the file raises SIGBUS.
  if (mapping.bytes && fstat(mapping.fd, &found) == 0 && found.st_size > 0)
    mapped[mapping.number].sum = hash(mapping.bytes, MAPPED_BYTES, mapped[mapping.number].sum);
}

static void copy(int from, int to) {
  off_t offsets[] = {below(12), below(12)};
  off_t *in = below(2) ? &offsets[0] : NULL, *out = below(2) ? &offsets[1] : NULL;
  size_t length = below(2) ? below(9) : 1 << 20;
  long copied = below(4) ? copy_file_range(from, in, to, out, length, 0) : sendfile(to, from, in, length);
  report("copy", "", copied);
  printf("  offsets %ld %ld\n", offsets[0], offsets[1]);
}

// Marks the lines of this call if the name by which a file was opened for reading is gone.
static void tolerate_if_deleted(int fd) {
  char link[32], path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  int is_deleted = readlink(link, path, sizeof path - 1) > 0 && strstr(path, " (deleted)");
  if (is_deleted && (fcntl(fd, F_GETFL) & O_ACCMODE) == O_RDONLY) line_prefix = "~";
}

static void call_on_file(void) {
  struct File *file = &files[below(FILES)];
  struct flock lock = {.l_type = below(2) ? F_RDLCK : F_WRLCK};
  struct stat found;
  char bytes[32];
  long result;
  int fd = file->fd, flags;
  // File systems differ in the position and size of a directory.
  if (fstat(fd, &found) == 0 && S_ISDIR(found.st_mode)) {
    tolerate_if_deleted(fd);
    return print_stat("fstat", "", 0, &found);
  }
  switch (below(13)) {
  case 0: tolerate_if_deleted(fd); print_stat("fstat", "", fstat(fd, &found), &found); break;
  case 1: result = report("read", "", read(fd, bytes, 7)); printf("  %lx\n", hash(bytes, result, 0)); break;
  case 2: report("write", "", pwrite(fd, "written", 7, below(12))); break;
  case 3: report("ftruncate", "", ftruncate(fd, below(30))); break;
  case 4: report("flock", "", flock(fd, LOCK_NB | (below(2) ? LOCK_SH : LOCK_EX))); break;
  case 5: report("lock", "", fcntl(fd, F_OFD_SETLK, &lock)); break;
  case 6: map(fd, found.st_ino); break;
  case 7: case 8: case 9: copy(fd, files[below(FILES)].fd); break;
  case 10: report("flags", "", ioctl(fd, FS_IOC_GETFLAGS, &flags)); break;
  case 11: report("position", "", lseek(fd, 0, SEEK_CUR)); break;
  case 12:
    tolerate_if_deleted(fd);
    if (!file->is_input || may_use_input(METADATA)) report("fchmod", "", fchmod(fd, 0700));
    break;
  }
}

int main(int count, char **arguments) {
  struct stat root;
  if (count != 4 || stat(".", &root) < 0) return 2;
  state = strtoull(arguments[1], NULL, 10);
  level = atoi(arguments[2]);
  uses_unnamed_files = atoi(arguments[3]);
  root_device = root.st_dev;
  for (int at = 0; at < FILES; at++) files[at].fd = -1;
  list(".", add_input);
  make("./own", 1);
  create("./own/file");
  for (int call = 0; call < CALLS; call++) {
    if (below(5) < 3) call_on_path(); else call_on_file();
    line_prefix = "";
    read_mapping();
  }
  list(".", print_tree);
  for (int at = 1; at <= mapping.number; at++)
    printf("%smapping %d: %lx\n", mapped[at].is_named || !has_truncated ? "" : "~", at, mapped[at].sum);
  return 0;
}
