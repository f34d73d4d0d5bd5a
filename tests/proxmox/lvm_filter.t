#!/usr/bin/perl
# Tests the script that extends LVM's global_filter, with LVM's own parser.
#   prove tests/proxmox/lvm_filter.t
use v5.36;
use File::Temp ();
use IPC::Open3 qw(open3);
use Test::More;

local $ENV{PATH} = "$ENV{PATH}:/usr/sbin:/sbin";
plan skip_all => 'lvm2 is not installed' if !grep { -x "$_/lvmconfig" } split /:/, $ENV{PATH};

sub run (@command) {
    my $pid = open3(my $input, my $output, undef, @command);
    my $text = join '', readline $output;
    waitpid $pid, 0;
    return ($? >> 8, $text);
}

sub configured (%files) {
    my $directory = File::Temp->newdir;
    for my $name (keys %files) {
        open my $file, '>', "$directory/$name" or die "cannot open $name: $!\n";
        print {$file} $files{$name};
        close $file or die "cannot write $name: $!\n";
    }
    return $directory;
}

sub patterns () { return (run(qw(lvmconfig devices/global_filter)))[1] =~ /"([^"]*)"/g }

sub filter ($action) { return run('deploy/proxmox/lvm-filter', $action) }

my $stock = qq(devices {\n\t# global_filter = [ "a|.*|" ]\n}\n);
my $proxmox = $stock . qq(devices {\n     global_filter=["r|/dev/zd.*|","r|/dev/rbd.*|"]\n}\n);
my %cases = (
    'the filter of Proxmox' => { 'lvm.conf' => $proxmox },
    'a string' => { 'lvm.conf' => qq(devices { global_filter = "r|/dev/zd.*|" }\n) },
    'several lines' => { 'lvm.conf' => qq(devices {\nglobal_filter = [\n"r|zd|", # ZFS\n"a|^/dev/sd|"\n]\n}\n) },
    'a duplicate' => { 'lvm.conf' => $proxmox . qq(devices {\nglobal_filter = [ "r|^/dev/ublkb|" ]\n}\n) },
    'a local filter' => { 'lvm.conf' => $proxmox, 'lvmlocal.conf' => qq(devices {\nglobal_filter = ["r|sdz|"]\n}\n) },
);
my $ours;
for my $name (sort keys %cases) {
    my $directory = configured($cases{$name}->%*);
    local $ENV{LVM_SYSTEM_DIR} = "$directory";
    my (@before, @after) = patterns();
    is_deeply([map { (filter('add'))[0] } 1, 2], [0, 0], "$name is extended twice");
    ($ours, @after) = patterns();
    is_deeply([$ours =~ /ublkstor/, @after], [1, @before], 'and has one more pattern');
    is_deeply([(filter('remove'))[0], patterns()], [0, @before], 'until the removal');
}

my ($regex) = $ours =~ /\Ar!(.*)!\z/;
like("/dev/ublkstor/$_", qr/$regex/, "hides $_") for qw(fast.vm-100-disk-0 a.b.vm-100-disk-0-part3 s.base-9-disk-0 pve-view-1f);
unlike($_, qr/$regex/, "leaves $_") for qw(/dev/ublkstor/data /dev/ublkstor/vm-1-data /dev/ublkb0 /dev/sda);

for my $text ($stock, $proxmox . 'devices = [') {
    my $directory = configured('lvm.conf' => $text);
    local $ENV{LVM_SYSTEM_DIR} = "$directory";
    like(join(' ', filter('add')), qr/\A1 .*(?:no global_filter|rejects the configuration)/s, 'a missing filter or a syntax error');
    is((run('cat', "$directory/lvm.conf"))[1], $text, 'leaves the file unchanged');
}
for my $case (['"a|.*|"', 1], ['"a|by-id|","r|.*|"', 1], ['"r|ublk|","r|nbd|","a|.*|"', 0]) {
    my ($entries, $code) = @$case;
    my $directory = configured('lvm.conf' => "devices {\nglobal_filter = [$entries]\n}\n");
    local $ENV{LVM_SYSTEM_DIR} = "$directory";
    like(join(' ', filter('add')), $code ? qr/\A1 .*accepts the disks of guests/s : qr/\A0 /, "the other names with $entries");
}
is((filter('other'))[0], 2, 'wrong usage');
done_testing();
