package PVE::Storage::Ublkstor::ClusterFiles;

# Reads the files that all nodes of a Proxmox cluster share.

use v5.36;

use Exporter qw(import);

our @EXPORT_OK = qw($CLUSTER_DIRECTORY $DISK configured_disks read_file);

our $CLUSTER_DIRECTORY = '/etc/pve';    # tests replace it
our $DISK = qr/(vm|base)-(\d+)-[\w-]+/a;

# Returns nothing if the file does not exist.
sub read_file ($path) {
    open my $file, '<', $path or return $!{ENOENT} ? () : die "cannot open $path: $!\n";
    my $text = do { local $/ = undef; readline $file } // die "cannot read $path: $!\n";
    close $file or die "cannot read $path: $!\n";
    return $text;
}

# Returns the entries for a storage's disks in the configurations of all guests on a node, or on all nodes for `*`.
# An entry of a snapshot or of a pending change is not current.
sub configured_disks ($storeid, $node) {
    my @entries;
    for my $path (glob "$CLUSTER_DIRECTORY/nodes/$node/{qemu-server,lxc}/*.conf") {
        my ($guest) = $path =~ /(\d+)\.conf\z/a or next;
        my $is_current = 1;
        for my $line (split /\n/, read_file($path) // '') {
            $is_current = 0 if $line =~ /\A\[/;
            my ($key, $value) = $line =~ /\A([a-z]+\d*):\s*(.*\S)/a or next;
            my ($disk) = $value =~ m{(?:\A|,)(?:file=|volume=)?\Q$storeid\E:(?:[\w-]+/)?($DISK)(?:,|\z)}a or next;
            my %options = map { /\A([^=]+)=(.*)/ } split /,/, $value;
            push @entries,
                { guest => $guest, key => $key, volume => "$storeid.$disk", options => \%options, is_current => $is_current };
        }
    }
    return @entries;
}

1;
