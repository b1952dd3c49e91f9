package PVE::Storage;

# Stand-in for Proxmox's storage library. Each function passes its arguments to the plugin in the order of the storage
# API. To check it against the real library, run the tests with CAIRN_PVE_LIB.

use strict;
use warnings;

use PVE::Storage::Plugin;

our $api_version;

sub APIVER { return $api_version }

sub config { return PVE::Cluster::cfs_read_file('storage.cfg') }

# Returns the plugin, the storage's id and configuration, and the volume name of `STORAGE[:VOLUME]`.
my sub resolve {
    my ($cfg, $volid) = @_;
    my ($storeid, $volname) = split(/:/, $volid, 2);
    my $scfg = $cfg->{ids}->{$storeid};
    return (PVE::Storage::Plugin->lookup($scfg->{type}), $storeid, $scfg, $volname);
}

my sub activated {
    my ($plugin, $storeid, $scfg, $volname) = resolve(@_);
    $plugin->activate_storage($storeid, $scfg, {});
    return ($plugin, $storeid, $scfg, $volname);
}

for my $method (qw(
    volume_resize volume_size_info volume_snapshot volume_snapshot_delete volume_snapshot_info
    volume_rollback_is_possible volume_snapshot_needs_fsfreeze volume_export_formats volume_import_formats
)) {
    no strict 'refs';
    *{$method} = sub {
        my ($plugin, $storeid, $scfg, $volname) = resolve(shift, shift);
        return $plugin->$method($scfg, $storeid, $volname, @_);
    };
}

for my $method (qw(map_volume unmap_volume)) {
    no strict 'refs';
    *{$method} = sub {
        my ($plugin, $storeid, $scfg, $volname) = resolve(shift, shift);
        return $plugin->$method($storeid, $scfg, $volname, @_);
    };
}

for my $method (qw(volume_export volume_import)) {
    no strict 'refs';
    *{$method} = sub {
        my ($cfg, $stream, $volid, @options) = @_;
        my ($plugin, $storeid, $scfg, $volname) = resolve($cfg, $volid);
        return $plugin->$method($scfg, $storeid, $stream, $volname, @options);
    };
}

sub path {
    my ($plugin, $storeid, $scfg, $volname) = resolve(shift, shift);
    return $plugin->path($scfg, $volname, $storeid, @_);
}

sub qemu_blockdev_options {
    my ($plugin, $storeid, $scfg, $volname) = resolve(shift, shift);
    return $plugin->qemu_blockdev_options($scfg, $storeid, $volname, @_);
}

sub volume_has_feature {
    my ($cfg, $feature, $volid, @options) = @_;
    my ($plugin, $storeid, $scfg, $volname) = resolve($cfg, $volid);
    return $plugin->volume_has_feature($scfg, $feature, $storeid, $volname, @options);
}

sub volume_snapshot_rollback {
    my ($plugin, $storeid, $scfg, $volname) = resolve(shift, shift);
    $plugin->volume_rollback_is_possible($scfg, $storeid, $volname, @_);
    return $plugin->volume_snapshot_rollback($scfg, $storeid, $volname, @_);
}

sub activate_volumes {
    my ($cfg, $volids, $snapname) = @_;
    for my $volid (@$volids) {
        my ($plugin, $storeid, $scfg, $volname) = activated($cfg, $volid);
        $plugin->activate_volume($storeid, $scfg, $volname, $snapname, {}, $api_version >= 13 ? {} : ());
    }
    return;
}

sub deactivate_volumes {
    my ($cfg, $volids, $snapname) = @_;
    for my $volid (@$volids) {
        my ($plugin, $storeid, $scfg, $volname) = resolve($cfg, $volid);
        $plugin->deactivate_volume($storeid, $scfg, $volname, $snapname, {});
    }
    return;
}

sub vdisk_alloc {
    my ($plugin, $storeid, $scfg) = activated(shift, shift);
    return "$storeid:" . $plugin->alloc_image($storeid, $scfg, @_);
}

sub vdisk_list {
    my ($plugin, $storeid, $scfg) = activated(shift, shift);
    return { $storeid => $plugin->list_images($storeid, $scfg, @_[0, 1], {}) };
}

sub vdisk_free {
    my ($plugin, $storeid, $scfg, $volname) = activated(@_);
    my (undef, $name, undef, undef, undef, $is_base) = $plugin->parse_volname($volname);
    if ($is_base && grep { $_->{volid} =~ m{:\Q$name\E/} } @{ $plugin->list_images($storeid, $scfg) }) {
        die "the template has linked clones\n";
    }
    $plugin->free_image($storeid, $scfg, $volname, $is_base, 'raw') and die "free_image has returned a worker\n";
    return;
}

sub vdisk_create_base {
    my ($plugin, $storeid, $scfg, $volname) = activated(@_);
    return "$storeid:" . $plugin->create_base($storeid, $scfg, $volname);
}

sub vdisk_clone {
    my ($plugin, $storeid, $scfg, $volname) = activated(shift, shift);
    return "$storeid:" . $plugin->clone_image($scfg, $storeid, $volname, @_);
}

sub rename_volume {
    my ($plugin, $storeid, $scfg, $volname) = activated(shift, shift);
    return $plugin->rename_volume($scfg, $storeid, $volname, @_);
}

1;
