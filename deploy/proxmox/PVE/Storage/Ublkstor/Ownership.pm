package PVE::Storage::Ublkstor::Ownership;

# Keeps a Proxmox cluster away from the disks of other Proxmox clusters.
#
# Two Proxmox clusters can have a storage of the same name, and guests with the same ID. A label of each volume therefore
# holds the random ID of its Proxmox cluster. A volume without the label is open to all of them.

use v5.36;

use Exporter qw(import);
use PVE::Storage::Ublkstor::ClusterFiles qw($CLUSTER_DIRECTORY configured_disks read_file);
use PVE::Storage::Ublkstor::Ubsctl qw($NOT_FOUND $STATUS_TIMEOUT_S is_live live_volumes now run_ubsctl);
use PVE::Tools ();

our @EXPORT_OK = qw(claim claim_configured_disks cluster_id find_volume is_foreign owner owner_label require_ours show_volume);

my $OWNER_LABEL = 'pve-cluster';

sub _id_file () { return "$CLUSTER_DIRECTORY/ublkstor-cluster-id" }

# Returns the empty string until this Proxmox cluster has labelled its first volume.
sub cluster_id () {
    my $text = read_file(_id_file()) // return '';
    my ($id) = $text =~ /\A([[:alnum:]][\w.-]{0,62})\s*\z/a
        or die _id_file() . " does not hold an ID; write the label $OWNER_LABEL of this cluster's volumes into it\n";
    return $id;
}

sub _create_cluster_id () {
    my $create = sub {
        return 1 if cluster_id();    # another node had the lock first
        open my $source, '<:raw', '/dev/urandom' or die "cannot open /dev/urandom: $!\n";
        sysread $source, my $random, 8 or die "cannot read /dev/urandom: $!\n";
        close $source or die "cannot close /dev/urandom: $!\n";
        PVE::Tools::file_set_contents(_id_file(), unpack('H*', $random) . "\n");
        return 1;
    };
    PVE::Cluster::cfs_lock_domain('ublkstor-cluster-id', undef, $create) or die 'cannot create ' . _id_file() . ": $@";
    return cluster_id();
}

# Returns the label for this cluster's volumes, or nothing on a machine that is not a Proxmox node.
sub owner_label () {
    return if !-d $CLUSTER_DIRECTORY;
    return "$OWNER_LABEL=" . (cluster_id() || _create_cluster_id());
}

sub owner ($shown) { return $shown->{labels}{$OWNER_LABEL} // '' }

sub is_foreign ($shown, $id) { return owner($shown) ne '' && owner($shown) ne $id }

sub require_ours ($shown) {
    return $shown if !is_foreign($shown, cluster_id());
    die "volume $shown->{name} belongs to another Proxmox cluster, because its label $OWNER_LABEL=" . owner($shown)
        . ' differs from ' . _id_file() . '; use another guest ID or storage name. If that cluster no longer uses the '
        . "disk, release it with `ubsctl volume label $shown->{name} $OWNER_LABEL=`. If this cluster has lost its ID, write "
        . "the label's value into that file\n";
}

# Dies if the volume belongs to another Proxmox cluster. Every change of a disk begins here.
sub find_volume ($volume) {
    my $shown = run_ubsctl([qw(volume show), $volume], tolerate => $NOT_FOUND);
    return $shown && is_live($shown) ? require_ours($shown) : undef;
}

sub show_volume ($volume) { return find_volume($volume) // die "there is no volume $volume; see `ubsctl volume ls`\n" }

# Labels a volume as this cluster's, and returns whether that worked. A failure must not keep a guest from starting.
sub claim ($volume, %how) {
    return 1 if eval { run_ubsctl([qw(volume label), $volume, $_], %how) for owner_label(); 1 };
    warn "volume $volume is not protected from other Proxmox clusters: $@";
    return 0;
}

# Claims the unlabelled disks that this cluster's guests use, and returns whether it has finished. `qm rescan` enters any
# unlabelled disk as unused, so such an entry proves nothing.
sub claim_configured_disks ($storeid) {
    my %is_used = map { $_->{volume} => 1 } grep { $_->{key} !~ /\Aunused/ } configured_disks($storeid, '*') or return 1;
    my ($deadline, $failures) = (now() + $STATUS_TIMEOUT_S, 0);
    for my $shown (grep { $is_used{ $_->{name} } && owner($_) eq '' } live_volumes(timeout => $STATUS_TIMEOUT_S)) {
        return 0 if now() >= $deadline;
        $failures++ if !claim($shown->{name}, timeout => $STATUS_TIMEOUT_S);
    }
    return !$failures;
}

1;
