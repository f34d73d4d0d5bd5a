// The guest's workload: writes and verifies random blocks of two disks with direct IO, and reports on the console.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { DISKS = 2, BLOCKS = 256, BLOCK_BYTES = 4096, WORDS = BLOCK_BYTES / sizeof(unsigned), SPACING = 65536 };

static _Alignas(BLOCK_BYTES) unsigned buffer[WORDS];
static unsigned versions[DISKS][BLOCKS];
static int files[DISKS];

static void require(int condition, const char *what, int disk, int block) {
    if (condition) return;
    printf("GUEST FAILED: %s, disk %d, block %d, errno %d\n", what, disk, block, errno);
    exit(1);
}

static void write_block(int disk, int block, unsigned version) {
    for (int i = 0; i < WORDS; i++) buffer[i] = version;
    require(pwrite(files[disk], buffer, BLOCK_BYTES, block * SPACING) == BLOCK_BYTES, "write", disk, block);
    versions[disk][block] = version;
}

static void verify_block(int disk, int block, unsigned iteration) {
    require(pread(files[disk], buffer, BLOCK_BYTES, block * SPACING) == BLOCK_BYTES, "read", disk, block);
    for (int i = 0; i < WORDS; i++) {
        if (buffer[i] == versions[disk][block]) continue;
        printf("GUEST FAILED: wrong data, disk %d, block %d, word %d, expected version %u, found %u, iteration %u\n",
               disk, block, i, versions[disk][block], buffer[i], iteration);
        exit(1);
    }
}

int main(void) {
    const char *paths[DISKS] = {"/dev/vda", "/dev/vdb"};
    int last[DISKS] = {0};
    setlinebuf(stdout);
    for (int disk = 0; disk < DISKS; disk++) {
        files[disk] = open(paths[disk], O_RDWR | O_DIRECT);
        require(files[disk] >= 0, "open", disk, 0);
    }
    for (unsigned version = 1; version < 1000000; version++) {
        int disk = version % DISKS, block = rand() % BLOCKS;
        // Each write is read back after a pause in which the guest may have moved, and again before it is overwritten.
        verify_block(disk, last[disk], version);
        verify_block(disk, block, version);
        write_block(disk, block, version);
        last[disk] = block;
        if (version % 31 == 0) require(fdatasync(files[disk]) == 0, "flush", disk, 0);
        if (version % 10 == 0) printf("GUEST OK %u\n", version);
        usleep(20000);
    }
}
