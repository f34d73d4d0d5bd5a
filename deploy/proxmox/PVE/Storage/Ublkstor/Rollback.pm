package PVE::Storage::Ublkstor::Rollback;

# Rolls back the disks of a guest.
#
# Proxmox asks for each disk whether the rollback is possible, and stops and locks the guest. Then it asks again for each
# disk and rolls it back. Other volumes can take the free space at any time, so a later disk can still be refused.
# The plugin therefore keeps the previous contents of all disks until the last one is complete. A label marks each
# completed disk, so that neither the next question nor a repeated rollback needs space for that disk again.

use v5.36;

use Exporter qw(import);
use PVE::Storage::Ublkstor::Ownership qw(cluster_id owner show_volume);
use PVE::Storage::Ublkstor::Ubsctl qw($TASK_TIMEOUT_S live_volumes run_ubsctl ubsctl);

our @EXPORT_OK = qw(check_rollback roll_back);

my $SAVED_PREFIX = 'pve.before-rollback-';
my $ROLLBACK_LABEL = 'pve-rolled-back';

# The snapshots to which the current rollback has returned their disks. Proxmox runs a rollback in one process and keeps
# the guest locked, so these disks stay complete even if a scheduled snapshot or a resilver voids their labels.
my %is_restored;

# Returns the value of the label. Each attach, resilver, snapshot or rollback changes the revision, which voids the label.
sub _rollback_stamp ($shown, $generation) { return "$generation.$shown->{revision}" }

# Returns the guest's disks that have the snapshot, on all storages of this plugin. The given disk is the first.
sub _guest_disks ($given_snapshot) {
    %is_restored = () if $is_restored{$given_snapshot};    # Proxmox returns to a disk only in a new rollback
    my ($name, $snapname) = split /@/, $given_snapshot;
    my ($storeid, $vmid) = $name =~ /\A(.+)\.(?:vm|base)-(\d+)-[\w-]+\z/a;
    my ($given, $id) = (show_volume($name), cluster_id());
    my @others = grep {
        my ($storage) = $_->{name} =~ /\A(.+)\.vm-$vmid-[\w-]+\z/a;
        $storage && $_->{name} ne $given->{name} && (owner($_) eq '' ? $storage eq $storeid : owner($_) eq $id);
    } live_volumes();
    my @disks;
    for my $shown ($given, @others) {
        my ($volume, $snapshot) = ($shown->{name}, "$shown->{name}\@$snapname");
        my %generations = map { ("$volume\@$_->{name}" => $_->{generation}) } ubsctl(qw(snapshot ls), $volume)->{items}->@*;
        my $generation = $generations{$snapshot};
        if (!defined $generation) {
            die "there is no snapshot $snapshot; see `ubsctl snapshot ls $volume`\n" if $shown == $given;
            next;
        }
        my $stamp = $shown->{labels}{$ROLLBACK_LABEL} // '';
        push @disks, {
            $shown->%{qw(name headGeneration)},
            snapshot => $snapshot,
            generation => $generation,
            stamp => $stamp,
            is_complete => $is_restored{$snapshot} || $stamp eq _rollback_stamp($shown, $generation),
            saved => [sort grep { /\@\Q$SAVED_PREFIX\E/ } keys %generations],
        };
    }
    return @disks;
}

sub _rollback_failure ($error, @disks) {
    chomp $error;
    my @complete = grep { $_->{is_complete} } @disks;
    my $state = join '', map { "$_->{name} is already rolled back; its previous contents are in @{ $_->{saved} }\n" } @complete;
    return "$error\n${state}Remove the cause, unlock the guest if it is locked (`qm unlock` or `pct unlock`), and repeat the "
        . 'rollback' . (@complete ? " before you start the guest.\n" : ".\n");
}

# Dies unless the stores have space for the rollback of all disks of the snapshot's guest.
sub check_rollback ($snapshot) {
    my @disks = _guest_disks($snapshot);
    my @remaining = map { $_->{snapshot} } grep { !$_->{is_complete} } @disks or return 1;
    return 1 if eval { ubsctl(qw(snapshot rollback), @remaining, '--dry-run') };
    die _rollback_failure($@, @disks) if @remaining == @disks;
    # A refusal would now leave disks from two moments for certain. The rollback of each disk has its own check.
    warn "the rollback continues, because it has already changed a disk, but it may not finish: $@";
    return 1;
}

# Rolls back one detached disk.
sub roll_back ($snapshot) {
    my ($disk, @others) = _guest_disks($snapshot);
    if (!$disk->{is_complete}) {
        my @how = ('--keep-as', $SAVED_PREFIX . $disk->{headGeneration}, qw(--yes --wait --timeout), $TASK_TIMEOUT_S);
        my $done = eval { ubsctl(qw(snapshot rollback), $disk->{snapshot}, @how) } // die _rollback_failure($@, @others);
        push $disk->{saved}->@*, $done->{keptAs};
    }
    if (my @remaining = map { $_->{name} } grep { !$_->{is_complete} } @others) {
        say "keeping @{ $disk->{saved} } until the rollback of @remaining is complete";
        $is_restored{$snapshot} = 1;
        eval { _mark_rolled_back($disk); 1 } or warn "a repeated rollback would need space for $disk->{name} again: $@";
        return;
    }
    %is_restored = ();
    _clean_up($_) for $disk, @others;
    return;
}

# Proxmox does not know the snapshots of the previous contents, and would never free their space.
sub _clean_up ($disk) {
    my @commands = map { [qw(snapshot rm), $_] } $disk->{saved}->@*;
    push @commands, [qw(volume label), $disk->{name}, "$ROLLBACK_LABEL="] if $disk->{stamp};
    eval { run_ubsctl($_) } or warn "the rollback is complete, but its cleanup has failed: $@" for @commands;
    return;
}

sub _mark_rolled_back ($disk) {
    my $shown = show_volume($disk->{name});
    die "volume $disk->{name} is attached again\n" if $shown->{hosts}->@*;
    ubsctl(qw(volume label), $disk->{name}, "$ROLLBACK_LABEL=" . _rollback_stamp($shown, $disk->{generation}));
    return;
}

1;
