package PVE::Storage::Plugin;

# Stand-in for the base class of Proxmox's storage plugins. It has only what the plugin and its tests call.

use strict;
use warnings;

use List::Util qw(any first);

our @SHARED_STORAGE;
my %plugins;

sub register {
    my ($class) = @_;
    $plugins{ $class->type() } = $class;
    return;
}

sub lookup { return $plugins{ $_[1] } // die "unknown storage type '$_[1]'\n" }

# Parses sections of `TYPE: ID`, with indented lines of `PROPERTY VALUE`.
sub parse_config {
    my ($class, undef, $text) = @_;
    my %storages;
    for my $section (split(/\n\n/, $text)) {
        my ($type, $storeid) = $section =~ /\A(\w+): (\S+)/;
        my %properties = $section =~ /^\s+(\S+) (.*)$/mg;
        my $options = $class->lookup($type)->options();
        $options->{$_} or die "unknown property '$_'\n" for keys %properties;
        $storages{$storeid} = { %properties, type => $type };
        $storages{$storeid}->{shared} = 1 if any { $_ eq $type } @SHARED_STORAGE;
    }
    return { ids => \%storages };
}

sub cluster_lock_storage {
    my ($class, $storeid, $is_shared, $timeout, $code) = @_;
    return scalar(PVE::Cluster::cfs_lock_storage($storeid, $timeout, $code)) // ($@ ? die $@ : undef);
}

sub find_free_diskname {
    my ($class, $storeid, $scfg, $vmid) = @_;
    my %is_taken = map { $_->{volid} =~ /-$vmid-disk-(\d+)/ ? ($1 => 1) : () }
        @{ $class->list_images($storeid, $scfg, $vmid) };
    return "vm-$vmid-disk-" . first { !$is_taken{$_} } 0 .. 255;
}

1;
