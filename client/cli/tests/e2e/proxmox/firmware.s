# The whole software of the test VM: 64 KiB of firmware. Linux would take minutes to boot inside an emulated guest.
#
# Round N writes the word SEED << 24 | N all over sector N of the IDE disk, and reads sector N - 1 back. It then sets
# byte N of the EFI disk, and prints `.` on the debug console. After an I/O error or a wrong word it prints `E`, and
# halts. SEED and EFI_BYTES are defined on the assembler's command line.

        .set ROM, 0xffff0000
        .set EFI, ROM - EFI_BYTES
        .set IDE_DATA, 0x1f0
        .set IDE_COUNT, 0x1f2
        .set IDE_COMMAND, 0x1f7
        .set IDE_READ, 0x20
        .set IDE_WRITE, 0x30
        .set IDE_ERROR, 0x01
        .set IDE_BUSY, 0x80
        .set FLASH_PROGRAM, 0x10
        .set DEBUG_CONSOLE, 0xe9
        .set SECTOR_WORDS, 128

        .code16
start:  lgdtl %cs:gdt_register - start
        mov $1, %eax
        mov %eax, %cr0
        ljmpl $8, $ROM + flat - start

        .code32
flat:   mov $16, %eax
        mov %eax, %ds
        mov %eax, %ss
        mov $0x8000, %esp
        xor %ebx, %ebx

round:  inc %ebx
        mov %ebx, %esi
        mov $IDE_WRITE, %cl
        call command
        lea SEED << 24(%esi), %eax
1:      out %eax, %dx
        loop 1b
        call finish

        dec %esi
        jz 3f
        mov $IDE_READ, %cl
        call command
        add $SEED << 24, %esi
2:      in %dx, %eax
        cmp %eax, %esi
        jne fail
        loop 2b

3:      movb $FLASH_PROGRAM, EFI(%ebx)
        movb $SEED, EFI(%ebx)
        mov $'.', %al
        out %al, $DEBUG_CONSOLE
        jmp round

# Starts the IDE command %cl on sector %esi. Returns the data port in %dx, and the number of words in %ecx.
command:
        mov $IDE_COUNT, %dx
        mov $1, %al
        out %al, %dx
        lea 0xe0000000(%esi), %eax      # LBA mode, first drive
        .rept 4
        inc %dx
        out %al, %dx
        shr $8, %eax
        .endr
        mov $IDE_COMMAND, %dx
        mov %cl, %al
        out %al, %dx
        call finish
        mov $IDE_DATA, %dx
        mov $SECTOR_WORDS, %ecx
        ret

# Waits for the IDE disk.
finish: mov $IDE_COMMAND, %dx
1:      in %dx, %al
        test $IDE_BUSY, %al
        jnz 1b
        test $IDE_ERROR, %al
        jnz fail
        ret

fail:   mov $'E', %al
        out %al, $DEBUG_CONSOLE
        hlt

# Flat code and data segments. They are marked as accessed, or the CPU would write to the ROM.
gdt:    .quad 0, 0x00cf9b000000ffff, 0x00cf93000000ffff
gdt_register:
        .word 23
        .long ROM + gdt - start

        .code16
        .org 0xfff0
        jmp start
        .org 0x10000
