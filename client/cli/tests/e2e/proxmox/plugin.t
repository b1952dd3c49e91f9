#!/usr/bin/perl -T
# Tests the Proxmox VE plugin against a real cluster. Harness.pm explains the arguments, and
# client/deploy/proxmox/DESIGN.md the rules.

use strict;
use warnings;

use File::Basename qw(dirname);
use lib dirname(__FILE__);

use Harness;
use POSIX qw(_exit);
use Scalar::Util qw(tainted);
use Test::More;

my $MIB = 1 << 20;

sub alloc {
    my ($vmid, $name) = @_;
    return storage('vdisk_alloc', 'fast', $vmid, 'raw', $name, 1024);
}

sub path { return scalar(storage('path', @_)) }

# Activates a disk or a snapshot, and returns its path.
sub activate {
    my ($volid, $snapname) = @_;
    storage('activate_volumes', [$volid], $snapname);
    return path($volid, $snapname);
}

sub deactivate { return storage('deactivate_volumes', [$_[0]], $_[1]) }

sub filled {
    my ($volid, $text) = @_;
    put(activate($volid), $text) or die "can't write $volid: $!\n";
    deactivate($volid);
    return $volid;
}

sub content {
    my $text = get(activate(@_));
    deactivate(@_);
    return $text;
}

sub listed { return [sort map { $_->{volid} } @{ storage('vdisk_list', 'fast', @_)->{fast} }] }

sub in_cairn { return "$tenant/" . ($_[0] =~ s{.*[:/]}{}r) }

sub volume { return admin('volume', 'show', in_cairn(@_)) }

sub snapshots { return [map { $_->{name} } @{ admin('snapshot', 'list', in_cairn(@_))->{snapshots} }] }

sub only_device {
    my @devices = devices();
    die scalar(@devices) . " devices instead of one\n" if @devices != 1;
    return $devices[0];
}

sub opened {
    open(my $file, '<', $_[0]) or die "$_[0]: $!\n";
    return $file;
}

# Mounting makes a detach fail with both drivers. A loop device that is only open is removed at its last close.
sub mounted {
    my ($path, $code, @options) = @_;
    mkdir("$scratch/mount");
    run('mount', @options, $path, "$scratch/mount");
    my $error = eval { $code->("$scratch/mount"); 1 } ? undef : $@;
    run('umount', "$scratch/mount");
    die $error if $error;
    return;
}

sub formatted {
    my $volid = storage('vdisk_alloc', 'fast', $_[0], 'raw', undef, 8192);
    run('mkfs.ext4', '-q', activate($volid));
    return $volid;
}

sub status { return $plugin->status('fast', $cfg->{ids}->{fast}, {}) }

sub export_stream {
    my ($volid, $snapname) = @_;
    open(my $stream, '>', "$scratch/stream") or die "$!\n";
    storage('volume_export', $stream, $volid, 'raw+size', $snapname, undef, 0);
    return read_file("$scratch/stream");
}

sub import_stream {
    my ($volid, $data, $may_rename) = @_;
    write_file("$scratch/stream", $data);
    return storage('volume_import', opened("$scratch/stream"), $volid, 'raw+size', undef, undef, 0, $may_rename);
}

sub stream_of { return pack('Q<', $MIB) . pack("a$MIB", $_[0]) }

# Runs `$code` in a child process, and returns its id.
sub in_child {
    my ($code) = @_;
    my $pid = fork() // die "fork: $!\n";
    return $pid if $pid;
    my $error = error_of($code);
    print STDERR $error;
    _exit($error ? 1 : 0);
}

sub wait_status {
    waitpid($_[0], 0);
    return 0 + $?;
}

case pv1_each_disk_is_a_block_device => sub {
    for my $name (undef, qw(vm-100-cloudinit vm-100-state-With_RAM-1 vm-100-fleece-0)) {
        my $volid = alloc(100, $name);
        ok(-b activate($volid), "$volid is a block device");
        storage('vdisk_free', $volid);
    }
    my $efi = storage('vdisk_alloc', 'fast', 100, 'raw', undef, 528);
    is(run('blockdev', '--getsize64', storage('map_volume', $efi)), "540672\n", 'a size in KiB is exact');
    storage('unmap_volume', $efi);
    if (PVE::Storage::APIVER() >= 12) {
        my $options = storage('qemu_blockdev_options', $efi, '10.0', {});
        is_deeply($options, { driver => 'host_device', filename => path($efi) }, 'QEMU gets the device');
    }
};

case pv2_a_path_is_a_link_that_goes_with_its_device => sub {
    my @paths;
    my $commands = commands_of(sub {
        @paths = (storage('path', 'fast:vm-100-disk-0'), path('fast:base-1-disk-0/vm-2-disk-0', 'monday'));
    });
    is_deeply(\@paths, ["/dev/cairn/$tenant+vm-100-disk-0", 100, 'images', "/dev/cairn/$tenant+vm-2-disk-0\@monday"]);
    is($commands, '', 'path runs no command');

    my $volid = alloc(100);
    my $path = activate($volid);
    is(readlink($path), only_device()->{path}, 'the link leads to the device');
    my $reader = admin('attach', in_cairn($volid), "--block=$driver", '--read-only');
    isnt(readlink($path), $reader->{path}, "a reader does not take the writer's link");
    admin('detach', $reader->{path});
    is(readlink($path), only_device()->{path}, 'and its detach leaves the link');
    unlink($path);
    is(readlink(activate($volid)), only_device()->{path}, 'activation restores a missing link');
    deactivate($volid);
    ok(!-l $path, 'deactivation removes the link');

    symlink('../dm-0', $path);
    like(error_of(sub { activate($volid) }), qr/has not created \Q$path\E/, "another program's link is an error");
    is(readlink($path), '../dm-0', 'and stays');
    unlink($path);
};

case pv3_a_migration_target_follows => sub {
    my $volid = alloc(100);
    my $path = activate($volid);
    my $source = only_device();
    is(volume($volid)->{labels}->{'pve/family'}, $source->{family}, 'the family is saved');
    activate($volid);
    is(only_device()->{guest}, $source->{guest}, 'a second activation keeps the device');
    put($path, 'one');

    on('b');
    is(get(activate($volid)), 'one', 'the target reads');
    my $target = only_device();
    is($target->{state}, 'following');
    on('a');
    ok(put($path, 'two'), 'the source still writes');
    on('b');
    place(100, 'b');
    activate($volid);
    is(only_device()->{guest}, $target->{guest}, 'the target keeps its device when it becomes the owner');
    ok(put($path, 'three'), 'the target writes');
    on('a');
    deactivate($volid);
    on('b');
    is(content($volid), 'three');
};

case pv3_a_second_migration_begins_before_the_first_target_has_the_disk => sub {
    my $volid = alloc(100);
    put(activate($volid), 'one');
    my $family = only_device()->{family};
    on('b');
    my $path = activate($volid);
    place(100, 'b');

    on('a');
    with_export_frozen('b', sub {
        deactivate($volid);
        await('the source has disconnected', sub { !volume($volid)->{guest} });
        thaw_export_at('b', "--family=$family");
        activate($volid);
    });
    is(only_device()->{state}, 'following');
    is(volume($volid)->{labels}->{'pve/family'}, $family, 'the family stays');
    on('b');
    ok(put($path, 'two'), 'the first target writes');
    deactivate($volid);
    on('a');
    is(content($volid), 'two');
};

case pv3_the_owner_takes_the_disk => sub {
    my $volid = alloc(100);
    my $path = activate($volid);
    my $first = only_device();

    place(100, 'b');
    on('b');
    ok(put(activate($volid), 'b'), 'the new owner writes, although the old node has left the disk active');
    isnt(only_device()->{family}, $first->{family}, 'it has a new family');

    # The idle device on `a` may not know yet that it has lost the disk.
    place(100, 'a');
    on('a');
    ok(put(activate($volid), 'a'), 'the guest returns at once');
    isnt(only_device()->{guest}, $first->{guest}, 'to a new device');
    on('b');
    ok(!put($path, 'late'), 'the former owner is fenced');
    await('its device is lost', sub { only_device()->{state} eq 'lost' });
    is(get(activate($volid)), 'a', 'a migration replaces the lost device');
    deactivate($volid);
    on('a');
    deactivate($volid);
};

case pv3_a_disk_without_a_guest_is_never_forced => sub {
    my $volid = alloc(9999, 'vm-9999-pvc-1');
    my $path = activate($volid);
    on('b');
    activate($volid);
    is(only_device()->{state}, 'following', 'the VM that uses it can migrate');
    deactivate($volid);
    on('a');
    ok(put($path, 'alive'));
    deactivate($volid);
};

case pv3_a_node_without_quorum_takes_nothing => sub {
    my $volid = alloc(100);
    my $path = activate($volid);
    on('b');
    place(100, 'b');
    local $Harness::has_quorum = 0;
    export_stream($volid);
    on('a');
    ok(put($path, 'alive'));
    deactivate($volid);
};

case pv3_parallel_activations_share_a_device => sub {
    my $volid = alloc(100);
    is_deeply([map { wait_status($_) } map { in_child(sub { activate($volid) }) } 1 .. 3], [0, 0, 0]);
    is(only_device()->{state}, 'serving');
    deactivate($volid);
};

case pv4_a_template_is_a_snapshot => sub {
    my $volid = alloc(100);
    put(activate($volid), 'golden');
    my $base = storage('vdisk_create_base', $volid);
    is($base, 'fast:base-100-disk-0');
    is(path($base), "/dev/cairn/$tenant+base-100-disk-0\@pve.base");
    is(alloc(100), 'fast:vm-100-disk-1', "a template's next disk has another number");
    for my $node (qw(a b a)) {
        on($node);
        is(get(activate($base)), 'golden', "node $node reads the template");
        ok(!put(path($base), 'changed'), 'and cannot write it');
    }
    deactivate($base);

    my $clone = storage('vdisk_clone', $base, 101);
    is($clone, 'fast:base-100-disk-0/vm-101-disk-0');
    is_deeply(listed(101), [$clone], 'a linked clone is listed with its template');
    is_deeply(listed(undef, [$clone]), [$clone]);
    is(content($clone), 'golden');
    is(content(filled($clone, 'own')), 'own');
    like(error_of(sub { storage('vdisk_free', $base) }), qr/linked clones/, 'Proxmox protects the template');
    $clone = storage('rename_volume', $clone, 102);
    is($clone, 'fast:base-100-disk-0/vm-102-disk-0', 'a reassigned clone keeps its template');
    my $second_base = storage('vdisk_create_base', $clone);
    is($second_base, 'fast:base-100-disk-0/base-102-disk-0', 'so does a clone that becomes a template');
    my $second_clone = storage('vdisk_clone', $second_base, 103);
    is(content($second_clone), 'own');

    storage('vdisk_free', $_) for $second_clone, $second_base, $base, 'fast:vm-100-disk-1';
    is_deeply(listed(), [], 'neither clones in the trash nor the reader on b block a deletion');
    is_deeply([grep { $_->{retained} && $_->{name} =~ /vm-/ } @{ admin('trash', 'list')->{volumes} }], []);
    on('b');
    deactivate($base);
};

case pv5_deletion => sub {
    my $volid = filled(alloc(100), 'data');
    storage('volume_snapshot', $volid, $_) for qw(one two);
    activate($volid, $_) for undef, 'one';
    on('b');
    like(error_of(sub { storage('vdisk_free', $volid) }), qr/in use by/, 'another node cannot delete an active disk');
    is_deeply(snapshots($volid), [qw(one two)], 'and deletes no snapshot');
    on('a');
    storage('vdisk_free', $volid);
    is(admin('tenant', 'show', $tenant)->{snapshots}, 0, 'the snapshots are deleted');
    is(content(alloc(100)), '', 'the name is free for an empty disk');

    storage('volume_snapshot', $volid, $_) for qw(one two);
    admin('snapshot', 'lock', in_cairn($volid) . '@two', '--until', '1h');
    like(error_of(sub { storage('vdisk_free', $volid) }), qr/`two` is locked/);
    is_deeply(snapshots($volid), [qw(one two)], 'a lock stops the deletion before it begins');

    my $provisioned = admin('tenant', 'show', $tenant)->{provisioned_bytes};
    storage('vdisk_free', alloc(100, 'vm-100-fleece-0'));
    is(admin('tenant', 'show', $tenant)->{provisioned_bytes}, $provisioned, "a backup's scratch disk skips the trash");
};

case pv5_active_disks_are_released => sub {
    my $volid = filled(alloc(100), 'one');
    storage('volume_snapshot', $volid, 'one');
    put(activate($volid), 'two');
    storage('volume_snapshot', $volid, 'two');
    storage('volume_snapshot_rollback', $volid, 'one');
    is(get(activate($volid)), 'one', 'rollback to an older snapshot');
    storage('volume_snapshot_delete', $volid, 'one');
    is_deeply([keys %{ storage('volume_snapshot_info', $volid) }], ['two']);

    # The disk stays active on `a`, as after a resize of a stopped VM.
    place(100, 'b');
    on('b');
    storage('volume_snapshot_rollback', $volid, 'two');
    is(get(activate($volid)), 'two', 'rollback to a newer snapshot, on the new owner');
    my $renamed = storage('rename_volume', $volid, undef, 'vm-101-data');
    is_deeply(listed(), ['fast:vm-101-data']);
    on('a');
    is(content($renamed), 'two');
    deactivate($volid);
};

case pv5_the_owner_overrides_a_forgotten_device => sub {
    for my $call (['rename_volume', 101], ['vdisk_create_base'], ['vdisk_free']) {
        my ($function, @arguments) = @$call;
        my $volid = alloc(100);
        on('b');
        put(activate($volid), 'data');
        on('a');
        with_export_frozen('b', sub { is(error_of(sub { storage($function, $volid, @arguments) }), '', $function) });
        on('b');
        deactivate($volid);
    }
};

case pv5_a_mounted_disk_stays => sub {
    my $volid = formatted(100);
    mounted(path($volid), sub {
        my ($dir) = @_;
        write_file("$dir/file", 'one');
        run('sync', '-f', $dir);
        storage('volume_snapshot', $volid, 'vzdump');
        for my $call (['vdisk_free'], ['vdisk_create_base'], ['rename_volume', 101],
            ['volume_snapshot_rollback', 'vzdump'], ['unmap_volume']) {
            like(error_of(sub { storage($call->[0], $volid, @$call[1 .. $#$call]) }), qr/mounted/, $call->[0]);
        }
        write_file("$dir/file", 'two');
        run('sync', '-f', $dir);
        ok(-b path($volid), 'the link stays');
    });

    # A container's backup mounts the snapshot, and deletes it without deactivating it.
    mounted(activate($volid, 'vzdump'), sub {
        is(read_file("$_[0]/file"), 'one', 'the snapshot has a device of its own');
        is(error_of(sub { deactivate($volid, 'vzdump') }), '', 'another reader may end meanwhile');
    }, '-o', 'ro,noload');
    storage('volume_snapshot_delete', $volid, 'vzdump');
    is(only_device()->{name}, in_cairn($volid));
    deactivate($volid);
};

case pv6_a_resize_waits_for_the_device => sub {
    my $volid = alloc(100);
    storage('volume_resize', $volid, 2 * $MIB, 0);
    is(scalar(storage('volume_size_info', $volid)), 2 * $MIB, 'an inactive disk grows');
    my $path = activate($volid);
    my $device = only_device();
    my $error;
    my $commands = commands_of(sub { $error = error_of(sub { storage('volume_resize', $volid, 3 * $MIB, 1) }) });
    like($commands, qr/volume resize .*\n.*attach \S+ --block --family=$device->{family}$/, 'the attach is repeated');
    if ($driver eq 'loop') {
        like($error, qr/its device \S+ has not/, 'a device that cannot grow is an error');
    } else {
        is($error . run('blockdev', '--getsize64', $path), 3 * $MIB . "\n", 'the device has the new size');
    }
    is(only_device()->{guest}, $device->{guest});
    deactivate($volid);
};

case pv8_conventions => sub {
    ok(${^TAINT}, 'the tests run in taint mode');
    is($plugin->api(), PVE::Storage::APIVER());
    {
        no warnings;
        local *PVE::Storage::APIVER = sub { 16 };
        is($plugin->api(), 15, 'a newer host gets the newest tested version') if !$ENV{CAIRN_PVE_LIB};
    }
    ok($cfg->{ids}->{fast}->{shared}, 'the storage is shared');
    is_deeply([grep { !/\Acairn-/ } keys %{ $plugin->properties() }], [], 'properties have a prefix');

    my $volid = alloc(100);
    my $identity = $plugin->get_identity($cfg->{ids}->{fast}, 'fast');
    is($identity, admin('status')->{cluster_id} . "/$tenant");
    my @values = ($volid, $identity, path($volid), status(), storage('volume_size_info', $volid, 60));
    push @values, %{ storage('vdisk_list', 'fast')->{fast}->[0] };
    is_deeply([grep { tainted($_) } @values], [], 'no result is tainted');

    my $taint = substr($^X, 0, 0);
    is(error_of(sub { storage('volume_snapshot', "$volid$taint", "one$taint") }), '', 'arguments may be tainted');
};

# Kills the plugin at each command of `$call` that changes something; in the slow guest, only at the first. The repeated
# call must succeed, and `$check` must accept its result. `$prepare` gets a new guest id each time, and its result goes
# to both.
sub kill_at_each_command {
    my ($prepare, $call, $check) = @_;
    my $vmid = 200;
    for my $mode (qw(orphan after)) {
        for (my $number = 1;; $number++) {
            place(++$vmid, 'a');
            my $subject = $prepare->($vmid);
            write_file($ENV{COMMAND_LOG}, '');
            my $status = wait_status(in_child(sub {
                @ENV{qw(KILL_AT KILL_MODE)} = ($number, $mode);
                $call->($subject, $vmid);
            }));
            if ($status != 9) {
                ok($status == 0 && $number > 1, "the call ends after it was killed at @{[$number - 1]} commands");
                storage('deactivate_volumes', listed($vmid));
                last;
            }
            ok($check->($subject, scalar($call->($subject, $vmid)), $vmid), "repeated after command $number ($mode)");
            return if $driver eq 'nbd';
        }
    }
    return;
}

sub active_disk {
    my $volid = alloc(@_);
    put(activate($volid), 'data') or die "can't write $volid: $!\n";
    return $volid;
}

sub disk_with_snapshot {
    my $volid = active_disk(@_);
    storage('volume_snapshot', $volid, 'one');
    activate($volid, 'one');
    put(path($volid), 'later');
    return $volid;
}

my %kills = (
    activate => [
        sub { filled(alloc(@_), 'data') },
        sub { activate($_[0]) },
        sub { only_device()->{family} eq volume($_[0])->{labels}->{'pve/family'} && content($_[0]) eq 'data' },
    ],
    deactivate => [\&disk_with_snapshot, sub { deactivate($_[0]) }, sub { !devices() && !volume($_[0])->{guest} }],
    alloc => [sub { }, sub { alloc($_[1]) }, sub { content($_[1]) eq '' }],
    alloc_named => [sub { }, sub { alloc($_[1], "vm-$_[1]-cloudinit") }, sub { @{ listed($_[2]) } == 1 }],
    free => [
        \&disk_with_snapshot,
        sub { storage('vdisk_free', $_[0]) },
        sub { !@{ listed($_[2]) } && !devices() && !admin('tenant', 'show', $tenant)->{snapshots} },
    ],
    resize => [
        sub { $driver eq 'nbd' ? active_disk(@_) : filled(alloc(@_), 'data') },
        sub { storage('volume_resize', $_[0], 2 * $MIB, 1) },
        sub { (grep { $_->{size_bytes} != 2 * $MIB } devices(), volume($_[0])) == 0 && content($_[0]) eq 'data' },
    ],
    rename => [
        \&active_disk,
        sub { storage('rename_volume', $_[0], $_[1] + 1000) },
        sub { $_[1] eq 'fast:vm-' . ($_[2] + 1000) . '-disk-0' && content($_[1]) eq 'data' },
    ],
    snapshot => [
        \&disk_with_snapshot,
        sub { storage('volume_snapshot', $_[0], 'one') },
        sub { content($_[0], 'one') eq 'later' && content($_[0]) eq 'later' },
    ],
    snapshot_delete => [
        \&disk_with_snapshot,
        sub { storage('volume_snapshot_delete', $_[0], 'one') },
        sub { !@{ snapshots($_[0]) } && content($_[0]) eq 'later' },
    ],
    rollback => [
        \&disk_with_snapshot,
        sub { storage('volume_snapshot_rollback', $_[0], 'one') },
        sub { content($_[0]) eq 'data' },
    ],
    create_base => [\&active_disk, sub { storage('vdisk_create_base', $_[0]) }, sub { content($_[1]) eq 'data' }],
    clone => [
        sub { storage('vdisk_create_base', active_disk(@_)) },
        sub { storage('vdisk_clone', $_[0], $_[1] + 1000) },
        sub { content($_[1]) eq 'data' },
    ],
    export => [
        sub { filled(alloc(@_), 'data') },
        sub { export_stream($_[0]) },
        sub { $_[1] eq stream_of('data') && content($_[0]) eq 'data' },
    ],
    import => [
        sub { "fast:vm-$_[0]-disk-0" },
        sub { import_stream($_[0], stream_of('data'), 1) },
        sub { content($_[1]) eq 'data' && !grep { /importing/ } @{ listed($_[2]) } },
    ],
);
for my $method (sort keys %kills) {
    case("pv9_kill_$method", sub { kill_at_each_command(@{ $kills{$method} }) }, on_request => 1);
}

case pv9_leftovers_are_replaced_and_data_is_not => sub {
    my $volid = filled(alloc(100), 'one');
    storage('volume_snapshot', $volid, 'vzdump');
    activate($volid, 'vzdump');
    put(activate($volid), 'two');
    storage('volume_snapshot', $volid, 'vzdump');
    is(content($volid, 'vzdump'), 'two', "an aborted backup's snapshot is replaced");
    admin('snapshot', 'create', in_cairn($volid) . '@manual');
    like(error_of(sub { storage('volume_snapshot', $volid, 'manual') }), qr/already exists/, 'a manual one is not');
    like(error_of(sub { alloc(100, 'vm-100-disk-0') }), qr/already exists/, 'a used disk is not allocated again');
    is(alloc(100, 'vm-100-cloudinit'), 'fast:vm-100-cloudinit', 'an unused one is') for 1, 2;
    deactivate($volid);
};

case features => sub {
    my %expected = (
        'vm-100-disk-0' => 'copy rename snapshot sparseinit template',
        'vm-100-disk-0@one' => 'copy snapshot',
        'base-100-disk-0' => 'clone copy sparseinit',
    );
    for my $disk (sort keys %expected) {
        my ($name, $snapname) = split(/@/, $disk);
        my @features = qw(clone copy rename replicate snapshot sparseinit template);
        is(join(' ', grep { storage('volume_has_feature', $_, "fast:$name", $snapname) } @features), $expected{$disk});
    }
    ok(storage('volume_snapshot_needs_fsfreeze', 'fast:vm-100-disk-0'));

    admin('volume', 'create', "$tenant/foreign", '1M');
    alloc($_) for 100, 1001;
    is_deeply(listed(), ['fast:vm-100-disk-0', 'fast:vm-1001-disk-0'], 'other volumes of the tenant are not listed');
    is_deeply(listed(100), ['fast:vm-100-disk-0']);

    my ($total, $free, $used, $is_active) = status();
    ok($is_active && $total == $free + $used, 'status adds up');
    # The nodes may report the writes of earlier cases between the two queries.
    my $writable = admin('status')->{pools}->[0]->{writable_bytes};
    cmp_ok(abs($free / $writable - 1), '<', 0.02, "status has the cluster's free space");
    admin('profile', 'create', $tenant, '--replicas', '1');
    configure("\tcairn-profile $tenant\n\tcairn-kek secret\n");
    cmp_ok((status())[1], '>', 2.5 * $free, 'fewer replicas leave more');
    my $volume = volume(alloc(101));
    is_deeply([$volume->{profile}, $volume->{key}->{kek}], [$tenant, 'secret'], 'profile and key');
    admin('tenant', 'set', $tenant, '--used', '64M');
    is((status())[0], 64 * $MIB, "the tenant's quota bounds the total");
};

case export_and_import => sub {
    my $data = pack('Q<', $MIB + 1024) . pack("a$MIB", 'first') . 'z' x 1024;
    my $volid = import_stream('fast:vm-100-disk-0', $data);
    is($volid, 'fast:vm-100-disk-0');
    storage('volume_snapshot', $volid, 'one');
    ok(export_stream($volid) eq $data, 'the export equals the import');
    ok(!devices(), 'and leaves the disk inactive');
    put(activate($volid), 'second');
    ok(export_stream($volid, 'one') eq $data, 'a snapshot is exported');
    export_stream($volid);
    is(only_device()->{name}, in_cairn($volid), 'an active disk stays active');
    deactivate($volid);

    like(error_of(sub { import_stream($volid, $data) }), qr/already exists/);
    like(error_of(sub { import_stream('fast:vm-100-disk-7', substr($data, 0, -1)) }), qr/ends too early/);
    is_deeply(listed(), [$volid], 'a failed import leaves nothing');
    my $other = import_stream($volid, stream_of('other'), 1);
    isnt($other, $volid, 'an import may choose another name');
    is(content($other) . content($volid), 'othersecond');
    my $base = import_stream('fast:base-101-disk-0', stream_of('golden'));
    is(content(storage('vdisk_clone', $base, 102)), 'golden', 'an imported template can be cloned');
    is_deeply([storage('volume_import_formats', $volid, undef, undef, $_)], $_ ? [] : ['raw+size']) for 0, 1;
};

case bad_input => sub {
    my $volid = alloc(100);
    my $refused = sub {
        my ($pattern, $code) = @_;
        like(error_of($code), qr/\A[^\n]*$pattern[^\n]*\n\z/, "one line: $pattern");
    };
    my $add = sub { $plugin->on_add_hook($_[0], $cfg->{ids}->{ $_[0] }) };
    is(error_of(sub { $add->('fast') }), '', 'a good storage is added');

    $refused->('use raw', sub { storage('vdisk_alloc', 'fast', 100, 'qcow2', undef, 1024) });
    $refused->('use vm-100-NAME', sub { alloc(100, 'vm-101-disk-0') });
    $refused->('invalid Cairn disk name', sub { alloc(100, 'vm-100-../x') });
    $refused->('must be positive', sub { storage('vdisk_alloc', 'fast', 100, 'raw', undef, 0) });
    $refused->('cannot be shrunk.*cairn volume copy', sub { storage('volume_resize', $volid, 1024, 0) });
    $refused->('invalid snapshot name', sub { storage('volume_snapshot', $volid, 'pve.base') });
    storage('volume_snapshot', $volid, 'bookmark');
    admin('snapshot', 'delete', in_cairn($volid) . '@bookmark', '--keep-bookmark', '--yes');
    $refused->('not found', sub { storage('volume_rollback_is_possible', $volid, $_) }) for qw(missing bookmark);
    $refused->('not found', sub { activate('fast:vm-100-missing') });
    $refused->('not found', sub { storage('rename_volume', 'fast:vm-100-missing', 101) });
    $refused->('needs a template', sub { storage('vdisk_clone', $volid, 101) });
    $refused->('resize a clone', sub { storage('volume_resize', 'fast:base-100-disk-0', $MIB, 0) });
    with_export_stopped(sub { $refused->('systemctl enable --now cairn-block', sub { activate($volid) }) });

    configure("\tcairn-profile missing\n");
    $refused->('profile `missing` not found', $_) for sub { alloc(100) }, sub { $add->('fast') };
    configure("\ncairn: twin\n\tcairn-tenant $tenant\n\ncairn: other\n\tcairn-tenant other\n");
    $refused->("'fast' already uses", sub { $add->('twin') });
    $refused->('no credential: run `cairn access create', sub { storage('vdisk_list', 'other') });
    run('cp', '-p', "$scratch/$tenant.cairn", "$scratch/other.cairn");
    $refused->('tenant `other`', sub { $add->('other') });
    write_file("$scratch/other.cairn", 'garbage');
    $refused->('other.cairn', sub { storage('vdisk_list', 'other') });
    unlink("$scratch/other.cairn");
    is_deeply(listed(), [$volid], 'nothing is left');
    is_deeply(snapshots($volid), ['bookmark']);
};

case a_missing_lvm_filter_is_reported => sub {
    my $volid = alloc(100);
    my %warning_counts = ('"r|/dev/zd.*|"' => 1, '"r|/dev/zd.*|","r|/dev/nbd.*|"' => 0, '"a|/dev/sda|","r|.*|"' => 0);
    for my $filter (sort keys %warning_counts) {
        write_file("$scratch/lvmconfig", "#!/bin/sh\necho 'devices {\n\tglobal_filter=[$filter]\n}'\n");
        chmod(0755, "$scratch/lvmconfig");
        my @warnings;
        local $SIG{__WARN__} = sub { push @warnings, @_ };
        content($volid);
        is(scalar(grep { /global_filter/ } @warnings), $warning_counts{$filter}, $filter);
    }
    unlink("$scratch/lvmconfig");
};

case pv10_a_start_at_boot_waits_for_the_cluster => sub {
    my $volid = filled(alloc(100), 'before');
    my $booting;
    with_cluster_frozen(sub {
        $booting = in_child(sub {
            no warnings 'once';
            local $PVE::Storage::Custom::CairnPlugin::BOOT_WAIT = (split(' ', read_file('/proc/uptime')))[0] + 180;
            local $SIG{__WARN__} = sub { write_file("$scratch/waiting", @_) };
            activate($volid);
        });
        like(error_of(sub { activate('fast:vm-101-disk-0') }), qr/\A(?!waiting).*metadata/, 'a later start fails');
        await('the start says that it waits', sub { -s "$scratch/waiting" });
    });
    is(wait_status($booting), 0, 'the start at boot succeeds');
    is(get(path($volid)), 'before');
    deactivate($volid);
};

# This case is the last, because the cluster needs some time to recover from it.
case pv7_without_metadata_servers => sub {
    my $volid = alloc(100, 'vm-100-disk-0');
    activate($volid);
    with_cluster_frozen(sub {
        # Each child fails if `cairn` gives up before the plugin does, which it does only after more than 5 s.
        my @children = map {
            my $call = $_;
            in_child(sub { error_of($call) =~ /\A`cairn .*` timed out/ or die "no timeout\n" });
        } \&status, \&listed;
        is(error_of(sub { activate($volid) }), '', 'an active disk stays usable');
        is_deeply([map { wait_status($_) } @children], [0, 0], 'status and lists time out');

        my $other_children = read_file("/proc/$$/task/$$/children");
        local $SIG{ALRM} = sub { die "the storage lock has expired\n" };
        alarm(1);
        like(error_of(sub { storage('volume_size_info', $volid) }), qr/lock has expired/, 'Proxmox can abort a call');
        is(read_file("/proc/$$/task/$$/children"), $other_children, 'and no command outlives it');
        is(error_of(sub { deactivate($volid) }), '', 'a disk is deactivated');
    });
}, real_timeout => 1;

run_cases();
