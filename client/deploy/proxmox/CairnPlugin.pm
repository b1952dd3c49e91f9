package PVE::Storage::Custom::CairnPlugin;

# Storage plugin for Proxmox VE 8 and 9 (storage API 11 to 15). Each disk is a volume of one Cairn tenant, and is
# attached as a block device. The plugin keeps no state, and works by running `cairn --json`.
#
# DESIGN.md, beside this file in Cairn's source, explains the rules PV1 to PV10.

use strict;
use warnings;

use Fcntl qw(F_SETFD LOCK_EX O_RDONLY O_WRONLY SEEK_CUR SEEK_END SEEK_SET);
use IO::Handle;
use IO::Select;
use IPC::Open3 qw(open3);
use List::Util qw(any first max min);
use POSIX qw(ceil);
use Symbol qw(gensym);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime);

use PVE::Cluster;
use PVE::INotify;

use base qw(PVE::Storage::Plugin);

my $NEWEST_API = 15;
our $CREDENTIAL_DIR = '/etc/pve/priv/storage';
our $LVMCONFIG = '/sbin/lvmconfig';
my $LINK_DIR = '/dev/cairn';
my $LOCK_DIR = '/run/cairn-proxmox';

# Snapshot that holds a template's data. The name of a snapshot of Proxmox can't contain a dot (PV4).
my $BASE_SNAPSHOT = 'pve.base';
# Volume label with the family of the device that holds the volume (PV3).
my $FAMILY_LABEL = 'pve/family';
# Volume label with the name before the last rename (PV9).
my $FORMER_NAME_LABEL = 'pve/former-name';
# Snapshot label that distinguishes the plugin's snapshots from those of an administrator or a schedule (PV9).
my $CREATED_LABEL = 'pve/created';

# Seconds for all commands of one `status` or list (PV7).
our $QUERY_TIMEOUT = 4;
# Seconds for any other command. `cairn` has shorter timeouts of its own, with better messages.
my $COMMAND_TIMEOUT = 600;
# Seconds after this node's boot during which an activation waits for the cluster (PV10).
our $BOOT_WAIT = 600;
# Unit in which an import skips zeroes.
my $COPY_BYTES = 256 * 1024;

my $OBJECT_NAME = qr/[A-Za-z0-9][A-Za-z0-9._-]*/;
my $DISK_SUFFIX = qr/[A-Za-z0-9._-]+/;

# Proxmox VE always has the faster decoder.
my $JSON = eval { require JSON::XS; JSON::XS->new } // do { require JSON::PP; JSON::PP->new };

push @PVE::Storage::Plugin::SHARED_STORAGE, 'cairn';

# Running `cairn`

# Seconds since this node's boot.
my sub now { return clock_gettime(CLOCK_MONOTONIC) }

# Returns `$text`, untainted, if all of it matches `$pattern`.
my sub checked {
    my ($text, $pattern, $message) = @_;
    return $1 if ($text // '') =~ /\A($pattern)\z/;
    die "$message\n";
}

my sub tenant {
    my ($scfg) = @_;
    return checked($scfg->{'cairn-tenant'}, $OBJECT_NAME, "invalid cairn-tenant: see `cairn tenant list`");
}

my sub credential {
    my ($scfg) = @_;
    return "$CREDENTIAL_DIR/" . tenant($scfg) . '.cairn';
}

# Runs a command, and returns its wait status, standard output and standard error. Kills it and returns nothing if it is
# still running at `$deadline`. Also kills it if a signal handler dies, as that of an expired storage lock does.
my sub capture {
    my ($deadline, @command) = @_;
    my $stderr = gensym();
    my ($stdin, $stdout);
    my $pid = eval { open3($stdin, $stdout, $stderr, @command) };
    die "can't run `$command[0]` (" . ($@ =~ s/ at \S+ line .*//sr) . "): install the package cairn\n" if !$pid;
    close($stdin);

    my %output = ($stdout => '', $stderr => '');
    my $pipes = IO::Select->new($stdout, $stderr);
    my $is_uninterrupted = eval {
        while ($pipes->count() && (my $left = $deadline - now()) > 0) {
            for my $pipe ($pipes->can_read($left)) {
                my $count = sysread($pipe, $output{$pipe}, 65536, length($output{$pipe}));
                $pipes->remove($pipe) if !$count && (defined($count) || !$!{EINTR});
            }
        }
        1;
    };
    my $interruption = $@;
    kill('KILL', $pid) if $pipes->count();
    waitpid($pid, 0);
    die $interruption if !$is_uninterrupted;
    return if $pipes->count();
    # The output of `cairn` is trusted, and Proxmox passes parts of it to other programs (PV8).
    return ($?, map { /\A(.*)\z/s } @output{ $stdout, $stderr });
}

# Runs `cairn --json`. Returns the decoded response, or undef and an error with the fields `kind` and `line`.
my sub try_until {
    my ($deadline, @arguments) = @_;
    my $command = join(' ', 'cairn', grep { !/\A--credential=/ } @arguments);
    my ($status, $stdout, $stderr) = capture($deadline, 'cairn', '--json', @arguments);
    if (!defined($status)) {
        return (undef, { kind => 'unreachable', line => "`$command` timed out: run `cairn status`\n" });
    }
    my $response = eval { $JSON->decode($stdout) };
    return $response if $status == 0 && $response;

    # Log lines may precede the error.
    my ($error) = map { eval { $JSON->decode($_)->{error} } // () } "$stdout\n$stderr" =~ /^(\{.*\})/ms;
    $error //= { kind => 'failed', message => "`$command` failed with wait status $status", hint => $stderr };
    my $line = join('. ', grep { length } @$error{qw(message hint)});
    return (undef, { kind => $error->{kind}, line => join(' ', split(' ', $line)) . "\n" });
}

my sub or_die {
    my ($response, $error) = @_;
    die $error->{line} if $error;
    return $response;
}

my sub unless_missing {
    my ($response, $error) = @_;
    return $error && $error->{kind} eq 'not_found' ? undef : or_die($response, $error);
}

# Runs a command that goes to this node's export, and needs no credential.
my sub try_on_node { return try_until(now() + $COMMAND_TIMEOUT, @_) }

# Runs a command that goes to the metadata servers.
my sub try_on_cluster {
    my ($scfg, @arguments) = @_;
    return try_until(now() + $COMMAND_TIMEOUT, '--credential=' . credential($scfg), @arguments);
}

my sub on_cluster { return or_die(try_on_cluster(@_)) }

# Returns the result of `$try`. Repeats it while the cluster is unreachable, if this node has just booted (PV10).
my sub retry_at_boot {
    my ($try) = @_;
    my ($response, $error) = $try->();
    while ($error && $error->{kind} eq 'unreachable' && now() < $BOOT_WAIT) {
        warn "waiting for Cairn to start: $error->{line}";
        sleep(2);
        ($response, $error) = $try->();
    }
    return ($response, $error);
}

my sub query {
    my ($scfg, $deadline, @arguments) = @_;
    return or_die(try_until($deadline, '--credential=' . credential($scfg), @arguments));
}

# Names

# Describes a volume name of Proxmox. `volume` is its name in Cairn; `source` is the volume or snapshot that a reader
# gets (PV4).
my sub disk {
    my ($scfg, $volname, $snapname) = @_;
    my (undef, $name, $vmid, $basename, undef, $is_base) = __PACKAGE__->parse_volname($volname);
    my $volume = tenant($scfg) . "/$name";
    my $snapshot = $is_base ? $BASE_SNAPSHOT : undef;
    if (length($snapname)) {
        $snapshot = checked($snapname, qr/[A-Za-z0-9_-]+/, "invalid snapshot name: use letters, digits, `-` and `_`");
    }
    my $source = defined($snapshot) ? "$volume\@$snapshot" : $volume;
    return {
        name => $name,
        vmid => $vmid,
        is_base => $is_base,
        origin_prefix => $basename ? "$basename/" : '',
        volume => $volume,
        snapshot => $snapshot,
        source => $source,
        link => "$LINK_DIR/" . ($source =~ tr{/}{+}r),
    };
}

# Whether Proxmox has the disk's guest on this node (PV3). Without quorum, the node's list of guests may be outdated.
my sub is_owner {
    my ($disk) = @_;
    my $guest = (PVE::Cluster::get_vmlist() // {})->{ids}->{ $disk->{vmid} };
    return $guest && $guest->{node} eq PVE::INotify::nodename() && PVE::Cluster::check_cfs_quorum(1);
}

my sub new_family {
    open(my $random, '<:raw', '/dev/urandom') or die "can't open /dev/urandom: $!\n";
    sysread($random, my $bytes, 16);
    return checked(unpack('H*', $bytes), qr/[0-9a-f]{32}/, "can't read /dev/urandom");
}

my sub whole_bytes {
    my ($bytes) = @_;
    return checked(sprintf('%.0f', $bytes), qr/[1-9][0-9]*/, "invalid size of $bytes bytes: it must be positive");
}

# Devices of this node

my %held_locks;

# Runs `$code` while no other process of this node changes the disk's devices. Two activations would otherwise fence
# each other. Calls may be nested.
my sub with_lock {
    my ($disk, $code) = @_;
    my $path = "$LOCK_DIR/" . ($disk->{volume} =~ tr{/}{+}r);
    return $code->() if $held_locks{$path};

    mkdir($LOCK_DIR, 0700);
    open(my $lock, '>>', $path) or die "can't open $path: $!\n";
    # `cairn` inherits the lock, so that a repeated call waits for a command that has outlived its killed caller (PV9).
    fcntl($lock, F_SETFD, 0) or die "can't pass on the lock $path: $!\n";
    until (flock($lock, LOCK_EX)) {
        die "can't lock $path: $!\n" if !$!{EINTR};
    }
    local $held_locks{$path} = 1;
    return $code->();
}

# Runs `$code`, which names and creates a disk of the guest, after any such command of a killed call has ended (PV9).
my sub with_guest_lock {
    my ($scfg, $vmid, $code) = @_;
    return with_lock({ volume => tenant($scfg) . '/' . checked($vmid, qr/[0-9]+/, "invalid guest id '$vmid'") }, $code);
}

# Lists this node's devices of a volume and of its snapshots.
my sub devices_of {
    my ($disk) = @_;
    my $devices = or_die(try_on_node('attach', '--list'))->{devices};
    return grep { $_->{name} =~ /\A\Q$disk->{volume}\E(?:@|\z)/ && $_->{label} eq '' } @$devices;
}

# Detaches a device. Returns Cairn's refusal if a process has the device open.
my sub try_detach {
    my ($device) = @_;
    my (undef, $error) = try_on_node('detach', $device->{path});
    return if !$error || $error->{kind} eq 'not_found';
    return $error if $error->{kind} eq 'refused';
    die $error->{line};
}

my sub detach {
    for my $device (@_) {
        my $refusal = try_detach($device);
        die "$device->{name}: $refusal->{line}" if $refusal;
    }
    return;
}

my sub is_linked {
    my ($disk, $device) = @_;
    return (readlink($disk->{link}) // '') eq $device->{path};
}

# Attaches the disk, or repeats the attach of an existing device, which grows it and restores its link. Returns the
# device, or the command's error as a second value.
my sub try_attach {
    my ($disk, $volume, @options) = @_;
    my ($device, $error) = retry_at_boot(sub { try_on_node('attach', $disk->{source}, '--block', @options) });
    return (undef, $error) if $error;
    my $problem;
    if ($device->{volume} != $volume->{id}) {
        $problem = "cairn-block serves another cluster than the storage's credential: replace the credential";
    } elsif (!is_linked($disk, $device)) {
        $problem = "cairn-block has not created $disk->{link}: see `journalctl -u cairn-block`";
    }
    return $device if !$problem;
    try_detach($device) if $device->{is_new};
    die "$problem\n";
}

my sub attach { return or_die(try_attach(@_)) }

my sub reattach {
    my ($disk, $volume, $device) = @_;
    return attach($disk, $volume, defined($device->{family}) ? "--family=$device->{family}" : ());
}

my sub is_holder {
    my ($volume, $device) = @_;
    return $volume->{guest} && $volume->{guest}->{id} eq $device->{guest};
}

# Returns the one of `@devices` that stays in use, if any, and detaches the others.
#
# An idle device still reports `serving` for some seconds after it has lost its volume, so the metadata servers decide.
# An open device that is not lost always stays: replacing it would fence the guest that runs on it.
my sub keep_current_device {
    my ($volume, @devices) = @_;
    my $family = $volume->{labels}->{$FAMILY_LABEL} // '';
    my $kept;
    for my $device (@devices) {
        my $is_usable = $device->{state} ne 'lost' && $device->{volume} == $volume->{id};
        my $is_follower = $device->{state} ne 'serving' && ($device->{family} // '') eq $family;
        my $is_current = defined($device->{family}) && (is_holder($volume, $device) || $is_follower);
        if ($is_usable && $is_current) {
            $kept //= $device;
        } elsif (try_detach($device) && $is_usable) {
            $kept //= $device;
        }
    }
    return $kept;
}

# Implements PV3. Returns whether the device is new.
my sub activate_writable {
    my ($scfg, $disk) = @_;
    my @devices = grep { !$_->{read_only} } devices_of($disk);
    my $is_active = any { $_->{state} eq 'serving' && is_linked($disk, $_) } @devices;
    my $show = sub { try_on_cluster($scfg, 'volume', 'show', $disk->{volume}) };
    my ($volume, $error) = $is_active ? $show->() : retry_at_boot($show);
    if ($error) {
        # A running guest needs no metadata servers, so its backup should not need them either.
        return 0 if $is_active && $error->{kind} eq 'unreachable';
        die $error->{line};
    }

    my $saved_family = $volume->{labels}->{$FAMILY_LABEL};
    my $kept = keep_current_device($volume, @devices);
    my $family;
    if ($kept) {
        my $is_ready = $kept->{state} ne 'waiting' && $kept->{size_bytes} >= $volume->{size_bytes};
        reattach($disk, $volume, $kept) if !$is_ready || !is_linked($disk, $kept);
        # The call that attached the device may have been killed before it saved the family.
        $family = $kept->{family} if is_holder($volume, $kept);
    } elsif (is_owner($disk)) {
        $family = new_family();
        attach($disk, $volume, "--family=$family", '--force');
    } elsif ($volume->{guest}) {
        attach($disk, $volume, defined($saved_family) ? "--family=$saved_family" : ());
    } else {
        $family = new_family();
        my (undef, $failure) = try_attach($disk, $volume, "--family=$family");
        if ($failure) {
            # A volume shows no guest while it passes from a migration's source to its target, but it is not free.
            die $failure->{line} if $failure->{kind} ne 'refused' || !defined($saved_family);
            $family = $saved_family;
            attach($disk, $volume, "--family=$family");
        }
    }
    if (defined($family) && $family ne ($saved_family // '')) {
        on_cluster($scfg, 'volume', 'set', $disk->{volume}, "--label=$FAMILY_LABEL=$family", '--yes');
    }
    return !$kept;
}

# Returns whether the device is new.
my sub activate_snapshot {
    my ($scfg, $disk) = @_;
    my @devices = grep { $_->{name} eq $disk->{source} } devices_of($disk);
    # An existing device may show a deleted snapshot of the same name, so the export always looks the name up.
    my $device = attach($disk, on_cluster($scfg, 'volume', 'show', $disk->{volume}));
    try_detach($_) for grep { $_->{guest} ne $device->{guest} } @devices;
    return $device->{is_new};
}

my sub activate {
    my ($scfg, $disk) = @_;
    my $activate = defined($disk->{snapshot}) ? \&activate_snapshot : \&activate_writable;
    return with_lock($disk, sub { $activate->($scfg, $disk) });
}

# Needs no metadata servers (PV7). Proxmox never deactivates some snapshots, so these go with their volume. An open
# snapshot is no error, because parallel clones of a template share its device.
my sub deactivate {
    my ($disk) = @_;
    return with_lock($disk, sub {
        for my $device (devices_of($disk)) {
            next if defined($disk->{snapshot}) && $device->{name} ne $disk->{source};
            $device->{read_only} ? try_detach($device) : detach($device);
        }
    });
}

# Proxmox scans all block devices for LVM periodically, and its default filter does not exclude those of NBD.
my sub warn_if_lvm_scans_disks {
    return if !-x $LVMCONFIG;
    my ($status, $settings) = capture(now() + $QUERY_TIMEOUT, $LVMCONFIG, '--typeconfig=full', 'devices');
    return if !defined($status) || $status != 0;
    # A filter may also accept some devices, and reject all others.
    return if $settings =~ /^\s*global_filter=.*"r(?:[^"]*nbd|.\.\*.")/m;
    warn "LVM on this node scans the guests' disks, and can hang on them:"
        . qq( add "r|/dev/nbd.*|" to global_filter in /etc/lvm/lvm.conf\n);
    return;
}

# Volumes and snapshots

my sub find_volume {
    my ($scfg, $disk) = @_;
    return unless_missing(try_on_cluster($scfg, 'volume', 'show', $disk->{volume}));
}

my sub list_tenant {
    my ($scfg) = @_;
    return query($scfg, now() + $QUERY_TIMEOUT, 'volume', 'list', '--prefix=' . tenant($scfg) . '/')->{volumes};
}

my sub snapshots_of {
    my ($scfg, $disk) = @_;
    my $response = unless_missing(try_on_cluster($scfg, 'snapshot', 'list', $disk->{volume}));
    return grep { !$_->{hidden} } @{ $response ? $response->{snapshots} : [] };
}

my sub find_snapshot {
    my ($scfg, $disk) = @_;
    return first { $_->{name} eq $disk->{snapshot} } snapshots_of($scfg, $disk);
}

my sub creation_options {
    my ($scfg) = @_;
    my @options;
    if (defined(my $profile = $scfg->{'cairn-profile'})) {
        push @options, '--profile=' . checked($profile, $OBJECT_NAME, "invalid cairn-profile: use a profile's name");
    }
    if (defined(my $kek = $scfg->{'cairn-kek'})) {
        push @options, '--encrypt', '--kek=' . checked($kek, $OBJECT_NAME, "invalid cairn-kek: use a key's name");
    }
    return @options;
}

# Frees a volume for a deletion, rollback or rename (PV5). On the guest's node, any remaining holder is a device that
# Proxmox has left active on another node. Returns the description of a holder that stays.
my sub release {
    my ($scfg, $disk) = @_;
    detach(devices_of($disk));
    my $guest = on_cluster($scfg, 'volume', 'show', $disk->{volume})->{guest} or return;
    return $guest->{description} if !is_owner($disk);
    on_cluster($scfg, 'volume', 'evict', $disk->{volume}, '--yes');
    return;
}

# Returns the option with which the owner overrides other nodes. A rollback or rename needs it even after `release`,
# because an evicted device keeps its volume attached until its export notices.
my sub force_if_owner { return is_owner(@_) ? '--force' : () }

my sub delete_snapshots {
    my ($scfg, $disk, @snapshots) = @_;
    return if !@snapshots;
    # `--force` disconnects readers that were left active on other nodes. It would also delete a snapshot whose clones a
    # metadata recovery may have missed, which only an administrator may decide.
    my @force = (any { $_->{may_have_clones} } @snapshots) ? () : force_if_owner($disk);
    my @names = map { "$disk->{volume}\@$_->{name}" } @snapshots;
    on_cluster($scfg, 'snapshot', 'delete', @names, '--when-unused', '--yes', @force);
    return;
}

my sub delete_snapshot {
    my ($scfg, $disk, $snapshot) = @_;
    detach(grep { $_->{name} eq $disk->{source} } devices_of($disk));
    delete_snapshots($scfg, $disk, $snapshot // ());
    return;
}

# Proxmox asks only for names that its configuration lacks. So a snapshot of the plugin with that name is left from a
# killed call, and has outdated data (PV9).
my sub create_snapshot {
    my ($scfg, $disk) = @_;
    my @create = ('snapshot', 'create', $disk->{source}, "--label=$CREATED_LABEL=true");
    my (undef, $error) = try_on_cluster($scfg, @create);
    return if !$error;
    my $leftover = $error->{kind} eq 'exists' && find_snapshot($scfg, $disk);
    die $error->{line} if !$leftover || !$leftover->{labels}->{$CREATED_LABEL};
    delete_snapshot($scfg, $disk, $leftover);
    on_cluster($scfg, @create);
    return;
}

my sub create_base_snapshot {
    my ($scfg, $disk) = @_;
    create_snapshot($scfg, { %$disk, snapshot => $BASE_SNAPSHOT, source => "$disk->{volume}\@$BASE_SNAPSHOT" });
    return;
}

# Implements PV5. A volume that does not exist counts as deleted.
my sub delete_volume {
    my ($scfg, $disk) = @_;
    return detach(devices_of($disk)) if !find_volume($scfg, $disk);

    my @snapshots = snapshots_of($scfg, $disk);
    if (my $locked = first { ($_->{locked_until_unix_ms} // 0) > time() * 1000 } @snapshots) {
        my $end = gmtime($locked->{locked_until_unix_ms} / 1000);
        die "can't delete $disk->{volume}: its snapshot `$locked->{name}` is locked. Try again after $end UTC\n";
    }
    my $holder = release($scfg, $disk);
    if ($holder && @snapshots) {
        die "can't delete $disk->{volume}: it is in use by $holder. Stop the guest first, or run"
            . " `cairn volume evict $disk->{volume}`\n";
    }
    delete_snapshots($scfg, $disk, @snapshots);
    # Nobody restores a backup's scratch disk or a partial import, and in the trash they would use space for a day.
    my $is_scratch = !@snapshots && $disk->{name} =~ /\Avm-\d+-fleece-\d+\z|\.importing\z/;
    on_cluster($scfg, 'volume', 'delete', $disk->{volume}, '--yes', $is_scratch ? '--now' : '--when-unused');
    return;
}

# Streams

my sub write_all {
    my ($handle, $data, $what) = @_;
    for (my $offset = 0; $offset < length($data);) {
        my $count = syswrite($handle, $data, length($data) - $offset, $offset);
        die "can't write $what: $!\n" if !defined($count) && !$!{EINTR};
        $offset += $count // 0;
    }
    return;
}

my sub read_exactly {
    my ($handle, $length, $what) = @_;
    my $data = '';
    while (length($data) < $length) {
        my $count = sysread($handle, $data, $length - length($data), length($data));
        die "can't read $what: $!\n" if !defined($count) && !$!{EINTR};
        die "$what ends too early: repeat the transfer\n" if defined($count) && $count == 0;
    }
    return $data;
}

my sub check_stream {
    my ($format, $base_snapshot, $with_snapshots) = @_;
    die "Cairn does not support the stream format '$format': use raw+size\n" if $format ne 'raw+size';
    die "Cairn does not support incremental streams: transfer the whole disk\n" if defined($base_snapshot);
    die "Cairn can't transfer a disk with its snapshots: transfer it without them\n" if $with_snapshots;
    return;
}

# Runs `$code`, then `$cleanup` if `$code` has died. The first error is the one that Proxmox gets.
my sub on_failure {
    my ($code, $cleanup) = @_;
    return if eval { $code->(); 1 };
    my $error = $@;
    eval { $cleanup->(); 1 } or warn $@;
    die $error;
}

# Configuration

sub api { return min(PVE::Storage::APIVER(), $NEWEST_API) }

sub type { return 'cairn' }

sub plugindata {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties {
    my %name = (type => 'string', pattern => '[A-Za-z0-9][A-Za-z0-9._-]*');
    return {
        'cairn-tenant' => { %name, description => "Cairn tenant that owns the disks. Each storage needs its own." },
        'cairn-profile' => { %name, description => "Cairn placement profile of new disks." },
        'cairn-kek' => { %name, description => "Encrypt new disks under this Cairn key-encryption key." },
    };
}

sub options {
    return {
        'cairn-tenant' => { fixed => 1 },
        map { $_ => { optional => 1 } } qw(cairn-profile cairn-kek bwlimit content disable format nodes),
    };
}

sub on_add_hook {
    my ($class, $storeid, $scfg) = @_;
    my $tenant = tenant($scfg);
    my $storages = PVE::Storage::config()->{ids};
    # Each disk would also appear as an unused disk of the other storage, and invite its deletion.
    for my $other (grep { $_ ne $storeid } sort keys %$storages) {
        next if ($storages->{$other}->{'cairn-tenant'} // '') ne $tenant;
        die "storage '$other' already uses the Cairn tenant '$tenant': create another with `cairn tenant create`\n";
    }
    $class->activate_storage($storeid, $scfg);
    $class->status($storeid, $scfg);
    or_die(try_on_node('attach', '--list')) if !$scfg->{nodes} || $scfg->{nodes}->{ PVE::INotify::nodename() };
    return;
}

# Storage

sub activate_storage {
    my ($class, $storeid, $scfg) = @_;
    my $tenant = tenant($scfg);
    my $credential = credential($scfg);
    return 1 if -e $credential;
    die "storage '$storeid' has no credential: run `cairn access create $tenant --role provisioner --tenant $tenant"
        . " --out $tenant.cairn`, and copy the file to $credential\n";
}

# Reports bytes of guest data, not of replicas. The total is what the tenant uses plus what it can still write.
sub status {
    my ($class, $storeid, $scfg) = @_;
    my $deadline = now() + $QUERY_TIMEOUT;
    my $tenant = query($scfg, $deadline, 'tenant', 'show', tenant($scfg));
    my $pools = query($scfg, $deadline, 'status')->{pools};
    my $profile = {};
    if (defined(my $name = $scfg->{'cairn-profile'})) {
        $profile = first { $_->{name} eq $name } @{ query($scfg, $deadline, 'profile', 'list')->{profiles} };
        die "Cairn profile `$name` not found: see `cairn profile list`\n" if !$profile;
    }
    my @pools = grep { !$profile->{medium} || ($_->{medium} // '') eq $profile->{medium} } @$pools;
    # A volume lies within one pool.
    my $free = max(0, map { $_->{writable_bytes} * ($profile->{replicas} ? $_->{replicas} / $profile->{replicas} : 1) }
        @pools);
    my $used = $tenant->{used_bytes} // 0;
    my $quota = $tenant->{quotas}->{used_bytes};
    $free = int(defined($quota) ? min($free, max(0, $quota - $used)) : $free);
    return ($used + $free, $free, $used, 1);
}

sub get_identity {
    my ($class, $scfg, $storeid) = @_;
    return query($scfg, now() + $QUERY_TIMEOUT, 'status')->{cluster_id} . '/' . tenant($scfg);
}

# Disks

sub parse_volname {
    my ($class, $volname) = @_;
    if ($volname =~ m{\A(?:(base-([0-9]+)-$DISK_SUFFIX)/)?((?:vm|(base))-([0-9]+)-$DISK_SUFFIX)\z}) {
        return ('images', $3, $5, $1, $2, $4 ? 1 : undef, 'raw');
    }
    die "invalid Cairn disk name '$volname': use vm-VMID-NAME, with letters, digits, `-`, `_` and `.`\n";
}

sub path {
    my ($class, $scfg, $volname, $storeid, $snapname) = @_;
    my $disk = disk($scfg, $volname, $snapname);
    return wantarray ? ($disk->{link}, $disk->{vmid}, 'images') : $disk->{link};
}

sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine_version, $options) = @_;
    return { driver => 'host_device', filename => disk($scfg, $volname, $options->{'snapshot-name'})->{link} };
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist) = @_;
    my $volumes = list_tenant($scfg);
    my %names = map { $_->{id} => $_->{name} =~ s{\A[^/]*/}{}r } @$volumes;
    my @images;
    for my $volume (@$volumes) {
        my $name = $names{ $volume->{id} };
        my ($owner) = $name =~ /\A(?:vm|base)-([0-9]+)-$DISK_SUFFIX\z/ or next;
        my $origin = $volume->{origin} && $names{ $volume->{origin}->{volume_id} } || '';
        my $is_linked_clone = $origin =~ /\Abase-[0-9]+-$DISK_SUFFIX\z/;
        my $volid = $is_linked_clone ? "$storeid:$origin/$name" : "$storeid:$name";
        next if $vollist ? !(any { $_ eq $volid } @$vollist) : defined($vmid) && $owner ne $vmid;
        push @images, {
            volid => $volid,
            vmid => $owner,
            format => 'raw',
            size => $volume->{size_bytes},
            used => $volume->{used_bytes} // 0,
            ctime => int($volume->{created_unix_ms} / 1000),
            $is_linked_clone ? (parent => $origin) : (),
        };
    }
    return \@images;
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout) = @_;
    my $disk = disk($scfg, $volname);
    my $volume = query($scfg, now() + ($timeout || $COMMAND_TIMEOUT), 'volume', 'show', $disk->{volume});
    return $volume->{size_bytes} if !wantarray;
    my $parent = ($class->parse_volname($volname))[3];
    return ($volume->{size_bytes}, 'raw', $volume->{used_bytes} // 0, $parent, int($volume->{created_unix_ms} / 1000));
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snapname) = @_;
    my %features = (
        current => [qw(snapshot template copy sparseinit rename)],
        base => [qw(clone copy sparseinit)],
        snapshot => [qw(snapshot copy)],
    );
    my $kind = length($snapname) ? 'snapshot' : disk($scfg, $volname)->{is_base} ? 'base' : 'current';
    return (any { $_ eq $feature } @{ $features{$kind} }) ? 1 : undef;
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $kibibytes) = @_;
    die "Cairn does not support the format '$format': use raw\n" if $format ne 'raw';
    die "invalid name '$name' for a disk of guest $vmid: use vm-$vmid-NAME\n" if $name && $name !~ /\Avm-\Q$vmid\E-/;
    my $bytes = whole_bytes(ceil($kibibytes) * 1024);
    return with_guest_lock($scfg, $vmid, sub {
        my $disk = disk($scfg, $name || $class->find_free_diskname($storeid, $scfg, $vmid, 'raw'));
        my @create = ('volume', 'create', $disk->{volume}, $bytes, creation_options($scfg));
        my (undef, $error) = try_on_cluster($scfg, @create);
        return $disk->{name} if !$error;

        # A volume that has never been attached is as good as a new one, and may be left from a killed call (PV9).
        my $volume = $error->{kind} eq 'exists' && find_volume($scfg, $disk);
        my $is_blank = $volume && !$volume->{generation} && !$volume->{origin};
        return $disk->{name} if $is_blank && $volume->{size_bytes} == $bytes;
        die $error->{line};
    });
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    my $disk = disk($scfg, $volname);
    with_lock($disk, sub { delete_volume($scfg, $disk) });
    return;
}

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    my $is_new = activate($scfg, disk($scfg, $volname, $snapname));
    warn_if_lvm_scans_disks() if $is_new;
    return 1;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    deactivate(disk($scfg, $volname, $snapname));
    return 1;
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    $class->activate_volume($storeid, $scfg, $volname, $snapname);
    return disk($scfg, $volname, $snapname)->{link};
}

sub unmap_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    return $class->deactivate_volume($storeid, $scfg, $volname, $snapname);
}

sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $bytes, $running, $snapname) = @_;
    my $disk = disk($scfg, $volname, $snapname);
    die "can't resize a template or a snapshot: resize a clone of it\n" if defined($disk->{snapshot});
    with_lock($disk, sub {
        my @devices = grep { !$_->{read_only} } devices_of($disk);
        my $volume = on_cluster($scfg, 'volume', 'resize', $disk->{volume}, whole_bytes($bytes));
        my $device = keep_current_device($volume, @devices) or return;
        # QEMU's `block_resize` follows at once, and fails on a device that has not grown yet (PV6).
        return if reattach($disk, $volume, $device)->{size_bytes} >= $volume->{size_bytes};
        die "$disk->{volume} has grown, but its device $device->{path} has not: restart the guest\n";
    });
    return;
}

sub rename_volume {
    my ($class, $scfg, $storeid, $source_volname, $target_vmid, $target_volname) = @_;
    my $source = disk($scfg, $source_volname);
    die "can't rename the template disk '$source->{name}': make a full clone\n" if $source->{is_base};
    my $target = disk($scfg, $target_volname || $class->find_free_diskname($storeid, $scfg, $target_vmid, 'raw'));
    die "invalid name '$target->{name}' for a disk: use vm-VMID-NAME\n" if $target->{is_base};

    return with_lock($source, sub {
        if (!find_volume($scfg, $source)) {
            # A killed call may have renamed the volume (PV9).
            my $renamed = first { ($_->{labels}->{$FORMER_NAME_LABEL} // '') eq $source->{name} }
                grep { $target_volname ? $_->{name} eq $target->{volume} : $_->{name} =~ m{/vm-$target->{vmid}-} }
                sort { $b->{id} <=> $a->{id} } @{ list_tenant($scfg) };
            return "$storeid:$source->{origin_prefix}" . ($renamed->{name} =~ s{\A[^/]*/}{}r) if $renamed;
        }
        release($scfg, $source);
        on_cluster($scfg, 'volume', 'set', $source->{volume}, "--label=$FORMER_NAME_LABEL=$source->{name}");
        on_cluster($scfg, 'volume', 'rename', $source->{volume}, $target->{volume}, force_if_owner($source));
        return "$storeid:$source->{origin_prefix}$target->{name}";
    });
}

# Templates

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    my $disk = disk($scfg, $volname);
    die "'$disk->{name}' is already a template disk: clone it to make another\n" if $disk->{is_base};
    my $base = disk($scfg, $disk->{name} =~ s/\Avm-/base-/r);
    with_lock($disk, sub {
        if (find_volume($scfg, $base)) {
            # The rename is the last step, so a killed call has finished its work (PV9).
            return if !find_volume($scfg, $disk);
            die "$base->{volume} already exists: delete it, or rename $disk->{volume}\n";
        }
        my $holder = release($scfg, $disk);
        die "can't make a template of $disk->{volume}: it is in use by $holder. Stop the guest first\n" if $holder;
        create_base_snapshot($scfg, $disk);
        on_cluster($scfg, 'volume', 'rename', $disk->{volume}, $base->{volume}, force_if_owner($disk));
    });
    return "$disk->{origin_prefix}$base->{name}";
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snapname) = @_;
    my $base = disk($scfg, $volname);
    die "a linked clone needs a template: make a full clone\n" if !$base->{is_base} || length($snapname);
    return with_guest_lock($scfg, $vmid, sub {
        my $clone = disk($scfg, $class->find_free_diskname($storeid, $scfg, $vmid, 'raw'));
        on_cluster($scfg, 'volume', 'clone', $base->{source}, $clone->{volume}, creation_options($scfg));
        return "$base->{name}/$clone->{name}";
    });
}

# Snapshots

# A container's file system is mounted on this node, and a snapshot lacks what is only in the node's cache.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    my $disk = disk($scfg, $volname, $snapname);
    with_lock($disk, sub { create_snapshot($scfg, $disk) });
    return;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    my $disk = disk($scfg, $volname, $snapname);
    with_lock($disk, sub { delete_snapshot($scfg, $disk, scalar(find_snapshot($scfg, $disk))) });
    return;
}

# Proxmox calls this for all disks before it stops the guest and changes the first disk.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    my $disk = disk($scfg, $volname, $snapname);
    die "can't roll back the template disk '$disk->{name}': make a full clone of the snapshot\n" if $disk->{is_base};
    my $snapshot = find_snapshot($scfg, $disk);
    die "snapshot `$disk->{source}` not found: see `cairn snapshot list`\n" if !$snapshot || $snapshot->{bookmark};
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    my $disk = disk($scfg, $volname, $snapname);
    with_lock($disk, sub {
        release($scfg, $disk);
        on_cluster($scfg, 'snapshot', 'rollback', $disk->{source}, '--yes', '--no-undo', force_if_owner($disk));
    });
    return;
}

sub volume_snapshot_info {
    my ($class, $scfg, $storeid, $volname) = @_;
    my @snapshots = grep { $_->{labels}->{$CREATED_LABEL} && $_->{name} ne $BASE_SNAPSHOT }
        snapshots_of($scfg, disk($scfg, $volname));
    return { map { $_->{name} => { id => $_->{id}, timestamp => int($_->{taken_unix_ms} / 1000) } } @snapshots };
}

# Export and import. The role `provisioner` may not read or write data, so both use a device.

sub volume_import_formats {
    my ($class, $scfg, $storeid, $volname, $snapshot, $base_snapshot, $with_snapshots) = @_;
    return $with_snapshots || defined($base_snapshot) ? () : ('raw+size');
}

sub volume_export_formats {
    my ($class, @arguments) = @_;
    return $class->volume_import_formats(@arguments);
}

sub volume_export {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snapshot, $base_snapshot, $with_snapshots) = @_;
    check_stream($format, $base_snapshot, $with_snapshots);
    my $disk = disk($scfg, $volname, $snapshot);
    my $is_new = activate($scfg, $disk);
    my $copy = sub {
        sysopen(my $device, $disk->{link}, O_RDONLY) or die "can't open $disk->{link}: $!\n";
        my $bytes = sysseek($device, 0, SEEK_END);
        die "can't get the size of $disk->{link}: $!\n" if !$bytes || !sysseek($device, 0, SEEK_SET);
        write_all($stream, pack('Q<', $bytes), 'the stream');
        for (my $left = $bytes; $left > 0; $left -= $COPY_BYTES) {
            write_all($stream, read_exactly($device, min($left, $COPY_BYTES), $disk->{link}), 'the stream');
        }
    };
    # Another task may have begun to use the device in the meantime.
    my $restore = sub {
        return if !$is_new;
        with_lock($disk, sub { try_detach($_) for grep { $_->{name} eq $disk->{source} } devices_of($disk) });
    };
    on_failure($copy, $restore);
    $restore->();
    return;
}

# The data goes into a temporary volume, so a disk with the requested name is always complete (PV9).
sub volume_import {
    my ($class, $scfg, $storeid, $stream, $volname, $format, undef, $base_snapshot, $with_snapshots, $may_rename) = @_;
    check_stream($format, $base_snapshot, $with_snapshots);
    my $target = disk($scfg, $volname);
    if (!$may_rename && find_volume($scfg, $target)) {
        die "$target->{volume} already exists: delete it, or import under another name\n";
    }
    my $bytes = whole_bytes(unpack('Q<', read_exactly($stream, 8, 'the stream')));
    my $partial = disk($scfg, ($target->{name} =~ s/\Abase-/vm-/r) . '.importing');

    my $fill = sub {
        $class->alloc_image($storeid, $scfg, $partial->{vmid}, 'raw', $partial->{name}, $bytes / 1024);
        activate($scfg, $partial);
        sysopen(my $device, $partial->{link}, O_WRONLY) or die "can't open $partial->{link}: $!\n";
        for (my $left = $bytes; $left > 0; $left -= $COPY_BYTES) {
            my $data = read_exactly($stream, min($left, $COPY_BYTES), 'the stream');
            if ($data =~ /[^\0]/) {
                write_all($device, $data, $partial->{link});
            } else {
                sysseek($device, length($data), SEEK_CUR) or die "can't seek in $partial->{link}: $!\n";
            }
        }
        $device->sync() && close($device) or die "can't write $partial->{link}: $!\n";
    };
    my $publish = sub {
        if ($may_rename && find_volume($scfg, $target)) {
            my $name = $class->find_free_diskname($storeid, $scfg, $target->{vmid}, 'raw');
            $target = disk($scfg, $target->{is_base} ? $name =~ s/\Avm-/base-/r : $name);
        }
        on_cluster($scfg, 'volume', 'rename', $partial->{volume}, $target->{volume});
    };
    with_lock($partial, sub {
        my $discard = sub { delete_volume($scfg, $partial) };
        my $import = sub {
            $fill->();
            deactivate($partial);
            create_base_snapshot($scfg, $partial) if $target->{is_base};
            $class->cluster_lock_storage($storeid, $scfg->{shared}, undef, $publish);
        };
        $discard->();
        on_failure($import, $discard);
    });
    return "$storeid:$target->{name}";
}

1;
