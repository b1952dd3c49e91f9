#!/usr/bin/perl -T
# Runs QEMU on the plugin's disks, with the calls that Proxmox makes to start, migrate, resize and recover a VM. It
# needs NBD devices, so guest.rs runs it in a guest. Harness.pm explains the arguments.

use strict;
use warnings;

use File::Basename qw(dirname);
use lib dirname(__FILE__);

use Harness;
use IO::Socket::UNIX;
use JSON::PP qw(decode_json encode_json);
use Test::More;

my $VMID = 100;
my $DATA_BYTES = 64 << 20;
my $EFI_BYTES = 528 << 10;
my $SECTOR_BYTES = 512;
my $FAST = { 'max-bandwidth' => 1 << 30, 'downtime-limit' => 5000 };
my $SLOW = { 'max-bandwidth' => 1000, 'downtime-limit' => 1 };

my @disks;
my $qemu_count = 0;
# The rounds that ran while a migration copied the VM's memory. QEMU 7.2 may undo their writes to the EFI disk, also on
# a plain file: the target overwrites that disk with the copy that it received before them.
my @rounds_in_transfer;

sub create_disks {
    @rounds_in_transfer = ();
    @disks = map { storage('vdisk_alloc', 'fast', $VMID, 'raw', undef, $_ >> 10) } $DATA_BYTES, $EFI_BYTES;
    unlink(map { "$scratch/progress-$_" } 1, 2);
    return;
}

sub paths { return map { scalar(storage('path', $_)) } @disks }

sub qmp {
    my ($vm, $command, $arguments) = @_;
    print { $vm->{monitor} } encode_json({ execute => $command, arguments => $arguments // {} }), "\n";
    while (my $line = readline($vm->{monitor})) {
        my $message = decode_json($line);
        die "$command: $message->{error}->{desc}\n" if $message->{error};
        return $message->{return} if exists($message->{return});
    }
    die "QEMU has exited during $command: " . read_file("$vm->{files}.log");
}

# Activates the disks on a node, and starts QEMU. `$seed` distinguishes the data of one boot from that of another.
sub start_vm {
    my ($node, $seed, @options) = @_;
    on($node);
    storage('activate_volumes', \@disks);
    my ($data, $efi) = paths();
    my $files = "$scratch/qemu-" . ++$qemu_count;
    run('as', '--32', "--defsym=SEED=$seed", "--defsym=EFI_BYTES=$EFI_BYTES", '-o', "$files.o", "$here/firmware.s");
    run('objcopy', '-O', 'binary', '-j', '.text', "$files.o", "$files.rom");
    # The firmware polls, and would starve the exports.
    my $pid = spawn("$files.log", qw(nice -n 19 qemu-system-x86_64 -accel tcg -m 16 -nodefaults -display none),
        -drive => "if=pflash,unit=0,format=raw,readonly=on,file=$files.rom",
        -drive => "if=pflash,unit=1,format=raw,file=$efi",
        -drive => "if=ide,id=data,format=raw,cache=none,werror=report,file=$data",
        -chardev => "file,id=progress,append=on,path=$scratch/progress-$seed",
        -device => 'isa-debugcon,chardev=progress',
        -qmp => "unix:$files.qmp,server=on,wait=off",
        @options);
    my $monitor = await('QEMU starts', sub { IO::Socket::UNIX->new(Peer => "$files.qmp") });
    my $vm = { node => $node, seed => $seed, pid => $pid, files => $files, monitor => $monitor };
    qmp($vm, 'qmp_capabilities');
    return $vm;
}

# Ends QEMU and deactivates the disks. Returns QEMU's error messages.
sub stop_vm {
    my ($vm) = @_;
    print { $vm->{monitor} } encode_json({ execute => 'quit' }), "\n" if !$vm->{has_exited};
    waitpid($vm->{pid}, 0);
    on($vm->{node});
    storage('deactivate_volumes', \@disks);
    return read_file("$vm->{files}.log");
}

sub progress { return read_file("$scratch/progress-$_[0]") }

sub rounds { return progress(@_) =~ tr/.// }

sub keeps_writing {
    my ($vm, $when) = @_;
    my $goal = rounds($vm->{seed}) + 20;
    await("the VM writes $when", sub { rounds($vm->{seed}) >= $goal || progress($vm->{seed}) =~ /E/ });
    unlike(progress($vm->{seed}), qr/E/, "the VM writes $when") or die "the VM has failed\n";
    return;
}

sub await_migration {
    my ($vm, $goal) = @_;
    my $status = await("the migration is $goal", sub {
        (qmp($vm, 'query-migrate')->{status} // '') =~ /\A($goal|failed|completed)\z/ && $1;
    });
    die "the migration is $status instead of $goal\n" if $status ne $goal;
    return;
}

sub begin_migration {
    my ($source, $node, $limits) = @_;
    my $uri = "unix:$scratch/migration-$qemu_count";
    my $target = start_vm($node, $source->{seed}, '-S', -incoming => $uri);
    keeps_writing($source, "beside its target on $node");
    qmp($source, 'migrate-set-parameters', $limits);
    $source->{rounds_before_transfer} = rounds($source->{seed});
    qmp($source, 'migrate', { uri => $uri });
    return $target;
}

sub migrate {
    my ($source, $node) = @_;
    my $target = begin_migration($source, $node, $FAST);
    await_migration($source, 'completed');
    push @rounds_in_transfer, $source->{rounds_before_transfer} + 1 .. rounds($source->{seed}) + 1;
    place($VMID, $node);
    qmp($target, 'cont');
    keeps_writing($target, "on $node");
    is(stop_vm($source), '', 'the source has logged no error');
    keeps_writing($target, 'after its source has ended');
    return $target;
}

# Returns the seed of the boot that has written each round, first for the data disk and then for the EFI disk, as
# strings of digits. `?` stands for a sector with other data. The disks must be inactive, so that new devices read them.
sub written_seeds {
    my ($rounds) = @_;
    storage('activate_volumes', \@disks);
    my ($data, $efi) = map { run('head', '-c', ($rounds + 1) * $SECTOR_BYTES, $_) } paths();
    storage('deactivate_volumes', \@disks);
    my $seeds = '';
    for my $round (1 .. $rounds) {
        my $sector = substr($data, $round * $SECTOR_BYTES, $SECTOR_BYTES);
        my $seed = unpack('V', $sector) >> 24;
        $seeds .= $sector eq pack('V', $seed && $seed << 24 | $round) x ($SECTOR_BYTES / 4) ? $seed : '?';
    }
    return ($seeds, join('', unpack("x C$rounds", $efi)));
}

sub stops_with_all_writes {
    my ($vm) = @_;
    is(stop_vm($vm), '', 'QEMU has logged no error');
    my $rounds = rounds($vm->{seed});
    my $expected = $vm->{seed} x $rounds;
    my ($data, $efi) = written_seeds($rounds);
    substr($efi, $_ - 1, 1) =~ s/0/$vm->{seed}/ for @rounds_in_transfer;
    is_deeply([$data, $efi], [$expected, $expected], "both disks have the writes of all $rounds rounds");
    return;
}

case migration => sub {
    create_disks();
    my $vm = start_vm('a', 1);
    keeps_writing($vm, 'on a');
    $vm = migrate($vm, 'b');
    $vm = migrate($vm, 'a');

    my $target = begin_migration($vm, 'b', $SLOW);
    await_migration($vm, 'active');
    qmp($vm, 'migrate_cancel');
    await_migration($vm, 'cancelled');
    kill('TERM', $target->{pid});
    stop_vm({ %$target, has_exited => 1 });
    keeps_writing($vm, 'after a cancelled migration');
    stops_with_all_writes(migrate($vm, 'b'));
};

case resize => sub {
    create_disks();
    my $vm = start_vm('a', 1);
    my $bytes = $DATA_BYTES;
    for my $next_node (qw(b a)) {
        keeps_writing($vm, 'before the resize');
        on($vm->{node});
        $bytes *= 2;
        storage('activate_volumes', [$disks[0]]);
        storage('volume_resize', $disks[0], $bytes, 1);
        qmp($vm, 'block_resize', { device => 'data', size => $bytes });
        my ($block) = grep { $_->{device} eq 'data' } @{ qmp($vm, 'query-block') };
        is($block->{inserted}->{image}->{'virtual-size'}, $bytes, 'QEMU has the new size');
        $vm = migrate($vm, $next_node);
    }
    stops_with_all_writes($vm);
};

# HA starts the VM on the other node, but the old QEMU still runs.
case fencing => sub {
    create_disks();
    my $old = start_vm('a', 1);
    keeps_writing($old, 'on a') for 1 .. 3;
    place($VMID, 'b');
    my $new = start_vm('b', 2);
    keeps_writing($new, 'on b');
    await('the old VM gets an I/O error', sub { progress(1) =~ /E/ });
    on('a');
    is((grep { $_->{name} =~ /disk-0/ } devices())[0]->{state}, 'lost', "the old VM's device is lost");
    stop_vm($old);
    keeps_writing($new, 'after the old VM has ended');
    is(stop_vm($new), '', 'the new QEMU has logged no error');

    my ($old_rounds, $new_rounds) = map { rounds($_) } 1, 2;
    my ($data, $efi) = written_seeds($old_rounds + $new_rounds + 2);
    is(substr($_, 0, $new_rounds), 2 x $new_rounds, "all $new_rounds rounds of the new VM are there") for $data, $efi;
    # The last write of each VM may have succeeded without being counted.
    like($data, qr/\A2{$new_rounds}2?1*0+\z/, 'no other data is there');
    unlike(substr($data, 0, $old_rounds), qr/0/, "none of the old VM's $old_rounds rounds is lost");
    unlike(substr($data, $old_rounds + 1), qr/1/, 'the old VM has written nothing after its error');
};

case export_restart => sub {
    create_disks();
    my $vm = start_vm('a', 1);
    keeps_writing($vm, 'on a');
    with_export_stopped(sub { ok(-b $_, 'the link outlives the export') for paths() });
    storage('activate_volumes', \@disks);
    keeps_writing($vm, 'after a restart of the export, and another activation');
    like(error_of(sub { storage('vdisk_free', $disks[0]) }), qr/held open/, "a running VM's disk is not deleted");
    ok(-b $_, 'and keeps its link') for paths();
    stops_with_all_writes(migrate($vm, 'b'));
};

run_cases();
