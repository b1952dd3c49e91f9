package Harness;

# Two Proxmox nodes, `a` and `b`, with a Cairn storage named `fast`. Each node is a mount namespace with its own export
# and its own /dev/cairn, and this process moves between them.
#
# Arguments of a test file: PROGRAM CLUSTER_DIR API_VERSION [CASE...]. A CASE selects all cases that begin with it.
#   CAIRN_PVE_CASES=CASES   further cases, separated by spaces
#   CAIRN_PVE_LIB=DIR:DIR   use the `src` directories of pve-storage and pve-common, with their API version
#   CAIRN_PVE_DRIVER=nbd    use the kernel's NBD client instead of loop devices

use strict;
use warnings;

use Exporter qw(import);
use Fcntl qw(O_WRONLY);
use File::Basename qw(dirname);
use File::Spec;
use IO::Handle;
use JSON::PP qw(decode_json);
use POSIX qw(WNOHANG _exit uname);
use Test::More;
use Time::HiRes qw(sleep);

our @EXPORT = qw(
    $cfg $driver $here $plugin $scratch $tenant
    admin await case commands_of configure devices error_of get links on place put read_file run run_cases spawn
    storage thaw_export_at with_cluster_frozen with_export_frozen with_export_stopped write_file
);

sub untainted { return $_[0] =~ /\A(.*)\z/s ? $1 : undef }

our $here = untainted(File::Spec->rel2abs(dirname(__FILE__)));
our $plugin = 'PVE::Storage::Custom::CairnPlugin';
our $driver = untainted($ENV{CAIRN_PVE_DRIVER} // 'loop');
our $scratch = '/run/test';
our $tenant;
our $cfg;
our $has_quorum = 1;

my ($program, $cluster_dir, $api_version, @selected_cases) = map { untainted($_) } @ARGV;
my $WAIT_SECONDS = 180;
my $CLONE_NEWNS = 0x20000;
my %SYSTEM_CALLS = (x86_64 => { unshare => 272, setns => 308 }, aarch64 => { unshare => 97, setns => 268 });
my $system_calls = $SYSTEM_CALLS{ (uname())[4] };

my $main_pid = $$;
my $node;
my %namespaces;
my %exports;
my %children;
my %guests;
my @cases;

sub read_file {
    my ($path) = @_;
    open(my $file, '<:raw', $path) or die "$path: $!\n";
    local $/;
    return untainted(<$file> // '');
}

sub write_file {
    my ($path, $data) = @_;
    open(my $file, '>:raw', $path) or die "$path: $!\n";
    print {$file} $data;
    close($file) or die "$path: $!\n";
    return;
}

# Runs a command that must succeed, and returns its output.
sub run {
    open(my $pipe, '-|', @_) or die "@_: $!\n";
    my $output = do { local $/; <$pipe> };
    close($pipe) or die "@_ failed: $output\n";
    return untainted($output // '');
}

# Starts a command with its output in a file. It is killed at the end of the test, if it still runs.
sub spawn {
    my ($log, @command) = @_;
    write_file($log, '');
    my $pid = fork() // die "fork: $!\n";
    if (!$pid) {
        open(STDOUT, '>>', $log) && open(STDERR, '>&', \*STDOUT) && exec(@command);
        _exit(127);
    }
    $children{$pid} = $log;
    return $pid;
}

# Waits until `$is_met` returns true, and returns that value.
sub await {
    my ($what, $is_met) = @_;
    my $end = time() + $WAIT_SECONDS;
    while (time() < $end) {
        my $value = $is_met->();
        return $value if $value;
        sleep(0.1);
    }
    die "never happened: $what\n";
}

# Runs `cairn` as the cluster's administrator.
sub admin { return decode_json(run($program, '--config', "$cluster_dir/cairn.toml", '--json', @_)) }

# Calls a function of PVE::Storage with the configuration.
sub storage {
    my ($function, @arguments) = @_;
    return PVE::Storage->can($function)->($cfg, @arguments);
}

# Returns the warnings of `$code` and the error with which it dies. Proxmox reports some errors as warnings.
sub error_of {
    my ($code) = @_;
    my $warnings = '';
    local $SIG{__WARN__} = sub { $warnings .= shift };
    return eval { $code->(); 1 } ? '' : "$warnings$@";
}

# Returns the commands that the plugin runs within `$code`, one a line.
sub commands_of {
    my ($code) = @_;
    write_file($ENV{COMMAND_LOG}, '');
    $code->();
    return read_file($ENV{COMMAND_LOG});
}

# Moves this process to a node.
sub on {
    ($node) = @_;
    syscall($system_calls->{setns}, fileno($namespaces{$node}), $CLONE_NEWNS) == 0 or die "setns: $!\n";
    return;
}

# Records the node that has a guest's configuration.
sub place {
    my ($vmid, $owner) = @_;
    $guests{$vmid} = { node => $owner, type => 'qemu' };
    return;
}

sub devices { return @{ admin('attach', '--list', '--dir', '/run/cairn-block')->{devices} } }

sub links {
    opendir(my $dir, '/dev/cairn') or die "/dev/cairn: $!\n";
    return sort grep { !/\A\.\.?\z/ } readdir($dir);
}

# Writes a text into the first block of a device. Returns whether that has succeeded.
sub put {
    my ($path, $text) = @_;
    sysopen(my $device, $path, O_WRONLY) or return 0;
    return syswrite($device, pack('a4096', $text)) && $device->sync() ? 1 : 0;
}

# Reads that text, past the page cache.
sub get { return unpack('Z*', run('dd', "if=$_[0]", 'bs=4096', 'count=1', 'iflag=direct', 'status=none')) }

# Sets the storage's configuration. `$more` has further lines of storage.cfg.
sub configure {
    my ($more) = @_;
    my $text = "cairn: fast\n\tcairn-tenant $tenant\n\tcontent images,rootdir\n" . ($more // '');
    $cfg = PVE::Storage::Plugin->parse_config('storage.cfg', $text);
    return;
}

sub start_export {
    my $log = "$scratch/export-$node.log";
    my @options = ('--dir', '/run/cairn-block', '--block-service', '--threads', '1');
    $exports{$node} = spawn($log, $program, '--config', "$cluster_dir/cairn.toml", 'serve', 'export', @options);
    await("the export of $node starts", sub { read_file($log) =~ /serving NBD/ });
    return;
}

# Runs `$code` while this node's export is not running. Only NBD devices survive that.
sub with_export_stopped {
    my ($code) = @_;
    kill('KILL', $exports{$node});
    waitpid($exports{$node}, 0);
    delete $children{ $exports{$node} };
    $code->();
    start_export();
    return;
}

# Runs `$code` while the export of a node does not respond, and so can't give up its volumes.
sub with_export_frozen {
    my ($name, $code) = @_;
    kill('STOP', $exports{$name});
    my $error = eval { $code->(); 1 } ? undef : $@;
    kill('CONT', $exports{$name});
    die $error if $error;
    return;
}

# Lets the frozen export of a node continue as soon as the plugin starts a command that contains `$text`.
sub thaw_export_at {
    my ($name, $text) = @_;
    write_file($ENV{COMMAND_LOG}, '');
    my $script = 'until grep -qF -- "$1" "$COMMAND_LOG"; do sleep 0.1; done; kill -CONT "$2"';
    spawn("$scratch/thaw.log", 'sh', '-c', $script, 'sh', untainted($text), $exports{$name});
    return;
}

# Runs `$code` while the metadata servers don't respond. In a guest, they are processes of its host.
sub with_cluster_frozen {
    my ($code) = @_;
    my @rule = qw(to 127.0.0.0/8 blackhole);
    my @pids = $driver eq 'nbd' ? () : map { read_file(untainted($_)) =~ /(\d+)/ } glob("$cluster_dir/run/meta-*.pid");
    @pids ? kill('STOP', @pids) : run('ip', 'rule', 'add', @rule);
    my $error = eval { $code->(); 1 } ? undef : $@;
    @pids ? kill('CONT', @pids) : run('ip', 'rule', 'delete', @rule);
    die $error if $error;
    return;
}

sub unshare_mounts {
    syscall($system_calls->{unshare}, $CLONE_NEWNS) == 0 or die "unshare: $!\n";
    run('mount', '--make-rprivate', '/');
    for my $dir (@_) {
        mkdir($dir);
        run('mount', '-t', 'tmpfs', '-o', 'mode=755', 'tmpfs', $dir);
    }
    return;
}

# Replaces the parts of Proxmox that need its cluster file system, or are compiled.
sub fake_cluster {
    no warnings 'once';
    $INC{"PVE/$_.pm"} = __FILE__ for qw(APIClient/LWP Cluster DataCenterConfig RADOS RPCEnvironment SSHInfo);
    @PVE::Cluster::EXPORT_OK = qw(cfs_lock_file cfs_read_file cfs_register_file cfs_write_file);
    *PVE::Cluster::import = \&Exporter::import;
    *PVE::Cluster::cfs_register_file = sub { };
    *PVE::Cluster::cfs_read_file = sub { $cfg };
    *PVE::Cluster::cfs_lock_storage = sub { scalar(eval { $_[2]->() }) };
    *PVE::Cluster::check_cfs_quorum = sub { $has_quorum };
    *PVE::Cluster::get_vmlist = sub { +{ ids => {%guests} } };
    return;
}

sub load_library {
    no warnings qw(once redefine);
    my $source = "$here/../../../../deploy/proxmox/CairnPlugin.pm";
    fake_cluster();
    if (my $library = $ENV{CAIRN_PVE_LIB}) {
        # The library finds the plugin itself, at the path at which the package installs it.
        run('install', '-D', $source, "$scratch/perl5/PVE/Storage/Custom/CairnPlugin.pm");
        run('mount', '-t', 'overlay', '-o', "lowerdir=$scratch/perl5:/usr/share/perl5", 'overlay', '/usr/share/perl5');
        unshift @INC, split(/:/, untainted($library));
        require PVE::Storage;
    } else {
        unshift @INC, "$here/stand-in";
        $INC{'PVE/INotify.pm'} = __FILE__;
        require PVE::Storage;
        $PVE::Storage::api_version = $api_version;
        require $source;
        $plugin->register();
    }
    *PVE::INotify::nodename = sub { $node };
    $PVE::Storage::Custom::CairnPlugin::CREDENTIAL_DIR = $scratch;
    $PVE::Storage::Custom::CairnPlugin::LVMCONFIG = "$scratch/lvmconfig";
    $PVE::Storage::Custom::CairnPlugin::BOOT_WAIT = 0;
    return;
}

# Declares a case. One with `on_request` runs only if it is selected.
sub case {
    my ($name, $code, %options) = @_;
    push @cases, { name => $name, code => $code, %options };
    return;
}

# Each case gets its own tenant, begins on node `a`, and must leave no device and no link.
sub run_case {
    my ($case) = @_;
    $tenant = 't' . int(rand(1e9));
    admin('tenant', 'create', $tenant);
    admin('access', 'create', $tenant, '--role', 'provisioner', '--tenant', $tenant, '--out', "$scratch/$tenant.cairn");
    configure();
    %guests = ();
    place($_, 'a') for 100 .. 109;
    on('a');
    is(error_of(sub {
        local $SIG{__WARN__} = sub { fail("no warning, but: $_[0]") };
        $case->{code}->();
    }), '', 'the case runs to its end');
    for my $name (qw(a b)) {
        on($name);
        is_deeply([(map { $_->{name} } devices()), links()], [], "node $name has no device and no link left");
        remove_devices();
    }
    return;
}

sub remove_devices {
    admin('detach', $_->{path}, '--force', '--dir', '/run/cairn-block') for devices();
    return;
}

sub run_cases {
    # As in Proxmox's daemons.
    delete @ENV{qw(IFS CDPATH ENV BASH_ENV CAIRN_CONFIG CAIRN_CREDENTIAL)};
    $ENV{PATH} = "$here/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    @ENV{qw(REAL_CAIRN BLOCK_DRIVER COMMAND_LOG)} = ($program, $driver, "$scratch/commands");
    $SIG{$_} = sub { die "got SIG$_[0]\n" } for qw(INT TERM);

    unshare_mounts('/run', $scratch);
    my $load_warnings = error_of(sub { load_library(); die "loaded\n" });
    is($load_warnings, "loaded\n", 'the plugin loads without a warning') or BAIL_OUT('no plugin');
    note('storage API ' . PVE::Storage::APIVER() . " of $INC{'PVE/Storage.pm'}");
    for my $name (qw(a b)) {
        unshare_mounts(qw(/dev/cairn /run/cairn-block /run/cairn-proxmox));
        open($namespaces{$name}, '<', '/proc/self/ns/mnt') or die "mount namespace: $!\n";
        on($name);
        start_export();
    }

    my @selected;
    for my $prefix (@selected_cases, split(' ', $ENV{CAIRN_PVE_CASES} // '')) {
        my @matches = grep { index($_->{name}, $prefix) == 0 } @cases or die "there is no case '$prefix'\n";
        push @selected, @matches;
    }
    for my $case (@selected ? @selected : grep { !$_->{on_request} } @cases) {
        no warnings 'once';
        # A busy test machine can miss the real timeout, so only the case for that timeout uses it.
        local $PVE::Storage::Custom::CairnPlugin::QUERY_TIMEOUT = $WAIT_SECONDS if !$case->{real_timeout};
        subtest($case->{name} => sub { run_case($case) });
    }
    done_testing();
    return;
}

# Loop devices would outlive the test.
END {
    if ($$ == $main_pid) {
        local $?;
        for my $name (keys %exports) {
            eval { on($name); remove_devices(); 1 } or diag($@);
        }
        my $has_failed = !Test::More->builder()->is_passing();
        for my $pid (keys %children) {
            diag("$children{$pid} ends with:\n" . substr(read_file($children{$pid}), -1500)) if $has_failed;
            kill('KILL', $pid) && waitpid($pid, 0) if waitpid($pid, WNOHANG) == 0;
        }
    }
}

1;
