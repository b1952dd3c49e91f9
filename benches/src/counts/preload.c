// A library for LD_PRELOAD that counts the bytes that a process copies and zeroes through the C library. It keeps the
// two counts in the file $CAIRN_COUNTS_DIR/PID, where `meters.rs` reads them. Compile it with -fno-builtin.

#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

struct counts {
  uint64_t copied, zeroed;
};

// Other libraries may copy before the constructor has mapped the file.
static struct counts early, *counts = &early;

// glibc's implementations, under names that this library does not replace.
void *__memmove_chk(void *to, const void *from, size_t bytes, size_t capacity);
void *__memset_chk(void *to, int value, size_t bytes, size_t capacity);

__attribute__((constructor)) static void map_counts(void) {
  char path[4096];
  snprintf(path, sizeof path, "%s/%d", getenv("CAIRN_COUNTS_DIR"), getpid());
  int file = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (file < 0 || ftruncate(file, sizeof *counts) != 0) abort();
  void *mapped = mmap(NULL, sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) abort();
  counts = mapped;
  close(file);
}

void *memmove(void *to, const void *from, size_t bytes) {
  if (to != from) __atomic_add_fetch(&counts->copied, bytes, __ATOMIC_RELAXED);
  return __memmove_chk(to, from, bytes, bytes);
}

void *memcpy(void *to, const void *from, size_t bytes) { return memmove(to, from, bytes); }

void *memset(void *to, int value, size_t bytes) {
  __atomic_add_fetch(&counts->zeroed, bytes, __ATOMIC_RELAXED);
  return __memset_chk(to, value, bytes, bytes);
}
