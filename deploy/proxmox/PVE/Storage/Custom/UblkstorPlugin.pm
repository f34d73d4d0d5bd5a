package PVE::Storage::Custom::UblkstorPlugin;

# The storage plugin for Proxmox VE. It does all its work through `ubsctl -o json`.
# The disk vm-100-disk-0 of the storage `fast` is the volume fast.vm-100-disk-0.
# Proxmox's methods end in `@`, because later API versions append arguments.

use v5.36;

use Cwd qw(realpath);
use Digest::SHA qw(sha256_hex);
use Fcntl qw(O_EXCL O_RDONLY SEEK_END);
use List::Util qw(any first max min);
use POSIX ();
use PVE::INotify ();
use PVE::Storage::Ublkstor::ClusterFiles qw($DISK configured_disks);
use PVE::Storage::Ublkstor::Ownership
    qw(claim claim_configured_disks cluster_id find_volume is_foreign owner owner_label require_ours show_volume);
use PVE::Storage::Ublkstor::Rollback qw(check_rollback roll_back);
use PVE::Storage::Ublkstor::Ubsctl
    qw($NOT_FOUND $REFUSED $STATUS_TIMEOUT_S $TASK_TIMEOUT_S is_live live_volumes poll run_ubsctl ubsctl);

use parent 'PVE::Storage::Plugin';

my ($API_MIN, $API_MAX) = (12, 15);
my $NBD_SOCKET = '/run/ublkstor/clientd/nbd.sock';
my $DEFAULT_REPLICAS = 3;
my $BLOCK_BYTES = 4096;
my $VOLUME_BYTES_MIN = 4 << 20;
my $NAME_BYTES_MAX = 63;
my $TEMPLATE_SNAPSHOT = '__base__';
my $VIEW_PREFIX = 'pve-view-';
# The fleecing image of a backup, and the RAM of a hibernated guest.
my $TEMPORARY_DISK = qr/\Avm-\d+-(?:fleece-\d+|state-suspend-\d{4}-\d\d-\d\d)\z/a;

my $DEVICE_TIMEOUT_S = 10;
my $DETACH_TIMEOUT_S = 30;    # longer than metad needs to notice a dead host

# Names and sizes

sub parse_volname ($class, $volname, @) {
    my ($base, $base_vmid, $disk, $kind, $vmid) = $volname =~ m{\A(?:(base-(\d+)-[\w-]+)/)?($DISK)\z}a
        or die "'$volname' is not the name of a disk; use a name such as vm-100-disk-0\n";
    return ('images', $disk, $vmid, $base, $base_vmid, $kind eq 'base', 'raw');
}

sub _is_template ($volname) { return (__PACKAGE__->parse_volname($volname))[5] }

sub _volume ($storeid, $volname) {
    my $volume = "$storeid." . (__PACKAGE__->parse_volname($volname))[1];
    die "the volume name $volume exceeds $NAME_BYTES_MAX bytes; use a shorter name for the storage, disk or snapshot\n"
        if length $volume > $NAME_BYTES_MAX;
    return $volume;
}

# A snapshot's name cannot begin with `_`. Proxmox's names have no dot, so the escaped name is unique.
sub _snapshot ($volume, $snapname) { return "$volume\@" . ($snapname =~ s/\A_/pve._/r) }

# Returns the volume that this node attaches. If that is a view, its snapshot follows.
sub _attachable ($storeid, $volname, $snapname) {
    my $volume = _volume($storeid, $volname);
    $snapname ||= $TEMPLATE_SNAPSHOT if _is_template($volname);
    return $volume if !$snapname;
    my $snapshot = _snapshot($volume, $snapname);
    # The three names together can exceed the limit for a volume's name.
    return ($VIEW_PREFIX . substr(sha256_hex("$snapshot " . PVE::INotify::nodename()), 0, 32), $snapshot);
}

sub _uses_nbd ($scfg) { return ($scfg->{'ubs-via'} // 'block') eq 'nbd' }

sub _path ($scfg, $volume) {
    return "/dev/ublkstor/$volume" if !_uses_nbd($scfg);
    return "nbd+unix:///$volume?socket=" . ($scfg->{'ubs-nbd-socket'} // $NBD_SOCKET);
}

sub path ($class, $scfg, $volname, $storeid, $snapname = undef, @) {
    my ($volume) = _attachable($storeid, $volname, $snapname);
    my $path = _path($scfg, $volume);
    return wantarray ? ($path, ($class->parse_volname($volname))[2], 'images') : $path;
}

sub _volume_bytes ($bytes) {
    return max($VOLUME_BYTES_MIN, int(($bytes + $BLOCK_BYTES - 1) / $BLOCK_BYTES) * $BLOCK_BYTES);
}

# The storage

# Proxmox rejects a newer version than its own, and warns about an older one.
sub api (@) { return max($API_MIN, min($API_MAX, PVE::Storage::APIVER())) }

sub type (@) { return 'ublkstor' }

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties (@) {
    return {
        'ubs-replicas' => {
            description => 'Keep this many replicas of each new disk.',
            type => 'integer',
            minimum => 1,
            maximum => 5,
            default => $DEFAULT_REPLICAS,
        },
        'ubs-pool' => {
            description => 'Create disks in this pool of ublkstor.',
            type => 'string',
            pattern => '[A-Za-z0-9][A-Za-z0-9._-]{0,62}',
            default => 'default',
        },
        'ubs-via' => {
            description => 'Attach disks as block devices or, for tests, as NBD exports.',
            type => 'string',
            enum => [qw(block nbd)],
            default => 'block',
        },
        'ubs-nbd-socket' => {
            description => 'Connect to NBD exports at this socket of clientd.',
            type => 'string',
            pattern => '/[A-Za-z0-9._/-]+',
            default => $NBD_SOCKET,
        },
    };
}

sub options (@) {
    return { map { $_ => { optional => 1 } } qw(bwlimit content disable nodes shared), keys properties()->%* };
}

sub on_add_hook ($class, $storeid, $scfg, @) {
    die "all nodes see the same disks on storage $storeid; add --shared 1\n" if !$scfg->{shared};
    return;
}

sub activate_storage (@) { return 1 }

sub status ($class, $storeid, $scfg, @) {
    my $name = $scfg->{'ubs-pool'} // 'default';
    my $pool = eval {
        my $pools = run_ubsctl([qw(pool ls)], timeout => $STATUS_TIMEOUT_S)->{items};
        (first { $_->{name} eq $name } @$pools) // die "there is no pool $name; see `ubsctl pool ls`\n";
    };
    if (!$pool) {
        warn "storage $storeid is inactive: $@";
        return (0, 0, 0, 0);
    }
    # pvestatd calls this method every few seconds, so the disks of stopped guests get their label soon after an upgrade.
    state %is_claimed;
    eval { $is_claimed{$storeid} ||= claim_configured_disks($storeid); 1 }
        or warn "the disks on storage $storeid are not all protected from other Proxmox clusters yet: $@";
    my $replicas = $scfg->{'ubs-replicas'} // $DEFAULT_REPLICAS;
    my ($total, $used) = map { int($_ / $replicas) } $pool->@{qw(sizeBytes usedBytes)};
    return ($total, max(0, $total - $used), $used, 1);
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapname = undef, @) {
    my @features =
          $snapname ? qw(copy snapshot)
        : _is_template($volname) ? qw(copy sparseinit clone)
        : qw(copy sparseinit snapshot template rename);
    return (any { $_ eq $feature } @features) ? 1 : 0;
}

# Attaching and detaching

sub _attach ($scfg, $volume, $mode) {
    my @via = _uses_nbd($scfg) ? qw(--via nbd) : ();
    my $device = ubsctl(qw(volume attach), $volume, '--on', PVE::INotify::nodename(), $mode, @via, '--wait')->{device};
    return if _uses_nbd($scfg);
    # udev creates the link later, and an outdated link may lead to the device of another volume.
    my $link = _path($scfg, $volume);
    poll($DEVICE_TIMEOUT_S, sub { -b $device && (realpath($link) // '') eq realpath($device) })
        or die "$link does not lead to $device; check that clientd provides block devices, and that udev is running\n";
    return;
}

# Detaches a volume from all hosts except those to keep. Only an offline host loses a device that is in use.
sub _detach_all ($volume, @keep) {
    my %is_kept = map { $_ => 1 } @keep;
    my $before = show_volume($volume);
    my @hosts = grep { !$is_kept{$_} } $before->{hosts}->@* or return;
    ubsctl(qw(volume detach), $volume, '--from', $_) for @hosts;
    my $have_left = sub {
        run_ubsctl([qw(volume force-detach), $volume, '--from', $_, qw(--if-offline --yes)], tolerate => $REFUSED) for @hosts;
        my %remains = map { $_ => 1 } show_volume($volume)->{hosts}->@*;
        @hosts = grep { $remains{$_} } @hosts;
        return !@hosts;
    };
    return if poll($DETACH_TIMEOUT_S, $have_left);
    _cancel_detach($before, $_) for @hosts;
    die "volume $volume is still in use on @hosts; stop the guest or the program that uses it there\n";
}

# A pending detach would remove the device at the next moment at which its user has closed it.
sub _cancel_detach ($before, $host) {
    return if !$before->{desiredOn};
    my @mode = $before->{migration} ? '--migrate' : $before->{vm} ? '--vm' : ();
    eval { ubsctl(qw(volume attach), $before->{name}, '--on', $host, @mode) }
        or warn "the detach from $host stays pending: $@";
    return;
}

# The target's page cache would keep blocks that the guest overwrites while it still runs on the source.
sub _require_direct_io ($storeid, $volume, $source) {
    for my $entry (grep { $_->{volume} eq $volume && $_->{is_current} } configured_disks($storeid, $source)) {
        my ($cache, $media, $is_read_only) = map { $_ // '' } $entry->{options}->@{qw(cache media ro)};
        next if $cache =~ /\A(?:|none|directsync)\z/ || $media eq 'cdrom' || $is_read_only =~ /\A(?:1|on|yes|true)\z/i;
        die "guest $entry->{guest} could read outdated data after a live migration, because its disk $entry->{key} has "
            . "cache=$cache; set the cache mode to none or directsync and restart the guest, or migrate it offline\n";
    }
    return;
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my $shown = show_volume(_volume($storeid, $volname));
    claim($shown->{name}) if owner($shown) eq '';
    my ($volume, $snapshot) = _attachable($storeid, $volname, $snapname);
    if ($snapshot) {
        ubsctl(qw(snapshot view), $snapshot, $volume, '--if-not-exists');
        _attach($scfg, $volume, '--vm');
        return 1;
    }
    # qemu-server sets this variable on the target of a live migration. Without it, the guest belongs to this node.
    my $source = $ENV{PVE_MIGRATED_FROM};
    _require_direct_io($storeid, $volume, $source) if $source;
    _detach_all($volume, PVE::INotify::nodename(), $source || ());
    _attach($scfg, $volume, $source ? '--migrate' : '--vm');
    return 1;
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my ($volume, $snapshot) = _attachable($storeid, $volname, $snapname);
    return 1 if $snapshot;    # another task on this node may be reading the view
    run_ubsctl([qw(volume detach), $volume, '--from', PVE::INotify::nodename(), '--wait'], tolerate => $NOT_FOUND);
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    $class->activate_volume($storeid, $scfg, $volname, $snapname);
    return scalar $class->path($scfg, $volname, $storeid, $snapname);
}

# Deletes the views of all nodes, of one snapshot or of all snapshots of a volume. An operator's views remain.
sub _delete_views ($origin) {
    for my $view (grep { $_->{name} =~ /\A$VIEW_PREFIX/ && ($_->{shows} // '') =~ /\A\Q$origin\E(?:\@|\z)/ } live_volumes()) {
        _detach_all($view->{name});
        ubsctl(qw(volume delete), $view->{name}, qw(--now --yes --if-exists));
    }
    return;
}

# Disks

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my ($id, @images) = cluster_id();
    for my $shown (grep { !is_foreign($_, $id) } live_volumes()) {
        my ($disk, undef, $owner) = $shown->{name} =~ /\A\Q$storeid\E\.($DISK)\z/ or next;
        my ($base) = ($shown->{cloneOf} // '') =~ /\A\Q$storeid\E\.((?=base)$DISK)\@/;
        my $volid = "$storeid:" . ($base ? "$base/$disk" : $disk);
        if ($vollist) {
            # A guest's configuration still names the template after an operator has flattened the clone.
            $volid = first { m{\A\Q$storeid\E:(?:.*/)?\Q$disk\E\z} } @$vollist or next;
        }
        elsif (defined $vmid && $vmid ne $owner) {
            next;
        }
        push @images, { volid => $volid, vmid => $owner, size => $shown->{sizeBytes}, format => 'raw' };
    }
    return \@images;
}

# The inherited method would choose names that the disks of another Proxmox cluster have, because list_images hides those.
sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my %is_taken = map { $_->{name} =~ /\A\Q$storeid\E\.(?:vm|base)-\Q$vmid\E-disk-(\d+)\z/a ? ($1 => 1) : () } live_volumes();
    return "vm-$vmid-disk-" . first { !$is_taken{$_} } 0 .. keys %is_taken;
}

sub volume_size_info ($class, $scfg, $storeid, $volname, $timeout = undef, @) {
    my $volume = _volume($storeid, $volname);
    my $shown = run_ubsctl([qw(volume show), $volume], timeout => $timeout);
    die "volume $volume is deleted; see `ubsctl volume ls --deleted`\n" if !is_live($shown);
    require_ours($shown);
    # Only the storage servers know the used space.
    return wantarray ? ($shown->{sizeBytes}, 'raw', 0, undef) : $shown->{sizeBytes};
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $disk, $kibibytes, @) {
    die "storage $storeid does not support the format $format; use raw\n" if $format ne 'raw';
    $disk ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    die "'$disk' cannot be a new disk of guest $vmid; begin its name with vm-$vmid-\n" if $disk !~ /\Avm-\Q$vmid\E-/;
    my $volume = _volume($storeid, $disk);
    find_volume($volume);    # explains a name that another Proxmox cluster has taken
    ubsctl(
        qw(volume create), $volume,
        (map { ('--label', $_) } owner_label()),
        '--size', _volume_bytes($kibibytes * 1024),
        '--replicas', $scfg->{'ubs-replicas'} // $DEFAULT_REPLICAS,
        '--pool', $scfg->{'ubs-pool'} // 'default',
        qw(--sector-size 512 --allow-degraded --wait),
    );
    return $disk;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $volume = _volume($storeid, $volname);
    return if !find_volume($volume);
    _detach_all($volume);
    _delete_views($volume);
    my @bypass_trash = $volname =~ $TEMPORARY_DISK ? '--now' : ();
    ubsctl(qw(volume delete), $volume, @bypass_trash, qw(--with-snapshots --yes --if-exists));
    return;
}

sub _device_bytes ($path) {
    sysopen my $device, $path, O_RDONLY or die "cannot open $path: $!\n";
    return sysseek($device, 0, SEEK_END) // die "cannot read the size of $path: $!\n";
}

sub _is_mounted ($path) { return !sysopen my $device, $path, O_RDONLY | O_EXCL }

# Returns the kernel's name for the device behind a link, or the empty string if this node has no such device.
sub _device_name ($path) { return -b $path ? realpath($path) =~ s{.*/}{}r : '' }

sub _has_fixed_size ($device) {
    my ($major, $minor) = (POSIX::uname())[2] =~ /\A(\d+)\.(\d+)/a;
    return $device =~ /\Aublkb/ && ($major <=> 6 || $minor <=> 16) < 0;
}

# Proxmox computes a new size from that of the volume. After a failure that has grown the volume, it would add `+SIZE`
# again, and would neither accept the same absolute size nor grow the file system. So every refusal precedes the growth.
sub volume_resize ($class, $scfg, $storeid, $volname, $bytes, $running = 0, $snapname = undef, @) {
    my ($volume, $snapshot) = _attachable($storeid, $volname, $snapname);
    die "$snapshot is read-only; resize a clone of it instead\n" if $snapshot;
    die "QEMU cannot grow the NBD export $volume; stop the guest first\n" if $running && _uses_nbd($scfg);
    my ($shown, $path) = (show_volume($volume), _path($scfg, $volume));
    my $device = _device_name($path);
    my $needs_new_device = _has_fixed_size($device) && _device_bytes($path) < $bytes;
    if ($needs_new_device) {
        # $running describes only virtual machines reliably. A running container has mounted its disk.
        die "volume $volume keeps its size, because its device $device cannot grow while it is in use before Linux 6.16; "
            . "stop the guest and repeat the resize\n"
            if $running || _is_mounted($path);
        _detach_all($volume);
    }
    # A volume can be larger than Proxmox knows, because a rollback does not shrink it.
    ubsctl(qw(volume grow), $volume, '--size', _volume_bytes($bytes), qw(--wait --timeout), $TASK_TIMEOUT_S)
        if $shown->{sizeBytes} < $bytes;
    my $has_grown = eval {
        _attach($scfg, $volume, '--vm') if $needs_new_device;
        !$device || poll($DEVICE_TIMEOUT_S, sub { _device_bytes($path) >= $bytes }) || die "$path keeps its old size\n";
    };
    return 1 if $has_grown;
    die "volume $volume has grown to $bytes bytes, so do not repeat the resize; stop and start the guest, run `qm rescan` "
        . "or `pct rescan`, and grow the file system yourself. The device has not grown: $@";
}

# The names of the device and of the views depend on the volume's name, so they are removed first.
sub _rename ($storeid, $volname, $disk) {
    my ($old, $new) = map { _volume($storeid, $_) } $volname, $disk;
    _detach_all($old);
    _delete_views($old);
    ubsctl(qw(volume rename), $old, $new);
    return $volname =~ s{[^/]+\z}{$disk}r;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $disk = undef, @) {
    return "$storeid:" . _rename($storeid, $volname, $disk || $class->find_free_diskname($storeid, $scfg, $vmid));
}

# Templates

sub create_base ($class, $storeid, $scfg, $volname, @) {
    die "$volname is already the disk of a template\n" if _is_template($volname);
    my $disk = ($class->parse_volname($volname))[1] =~ s/\Avm/base/r;
    my $template = _volume($storeid, $disk);
    _detach_all(_volume($storeid, $volname));
    # The rename comes last, so that the guest keeps its disk after a failure. A failed attempt may have left a snapshot.
    $class->volume_snapshot_delete($scfg, $storeid, $volname, $TEMPLATE_SNAPSHOT);
    $class->volume_snapshot($scfg, $storeid, $volname, $TEMPLATE_SNAPSHOT);
    my $renamed = _rename($storeid, $volname, $disk);
    eval { ubsctl(qw(volume set), $template, qw(--stride max)) }
        or warn "the template is usable, but it and its linked clones stay on its current stores: $@";
    return $renamed;
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snapname = undef, @) {
    die "a linked clone needs a template, and $volname is not one; make a full clone\n" if !_is_template($volname);
    my (undef, $snapshot) = _attachable($storeid, $volname, $snapname);
    my $disk = $class->find_free_diskname($storeid, $scfg, $vmid);
    show_volume(_volume($storeid, $volname));    # refuses the template of another Proxmox cluster
    ubsctl(qw(snapshot clone), $snapshot, _volume($storeid, $disk), '--wait');
    claim(_volume($storeid, $disk));
    return ($class->parse_volname($volname))[1] . "/$disk";
}

# Snapshots

# A view is read-only, so a container's file system cannot replay its journal there.
sub volume_snapshot_needs_fsfreeze (@) { return 1 }

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snapname, @) {
    ubsctl(qw(snapshot create), _snapshot(show_volume(_volume($storeid, $volname))->{name}, $snapname));
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $shown = find_volume(_volume($storeid, $volname)) // return;
    my $snapshot = _snapshot($shown->{name}, $snapname);
    _delete_views($snapshot);
    ubsctl(qw(snapshot rm), $snapshot, '--if-exists');
    return;
}

sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapname, @) {
    return check_rollback(_snapshot(_volume($storeid, $volname), $snapname));
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $volume = _volume($storeid, $volname);
    _detach_all($volume);
    return roll_back(_snapshot($volume, $snapname));
}

1;
