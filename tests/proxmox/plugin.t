#!/usr/bin/perl -T
# Tests the plugin's failure handling against a scripted ubsctl and a simulated clock. It needs no module of Proxmox.
#   prove tests/proxmox/plugin.t
use v5.36;
use lib 'deploy/proxmox';
use File::Path qw(make_path);
use File::Temp ();
use JSON::PP ();
use POSIX ();
use Scalar::Util qw(tainted);
use Symbol qw(qualify_to_ref);
use Test::More;
use Time::HiRes ();

my (@commands, %answers, @warnings);
my ($node, $api, $now, $kernel) = ('n1', 15, 0, '6.14.8-2-pve');

# The answers to a verb are documents, exit codes, or functions that compute one from the arguments.
# The last one repeats.
sub run_command ($command, %how) {
    die "tainted argument in @$command\n" if grep { tainted($_) } @$command;
    my $verb = "@$command[1, 2]";
    push @commands, "@$command[1 .. $#$command - 2]" if $verb !~ / (?:ls|show)$/;
    my $queue = $answers{$verb} // return 0;
    my $answer = @$queue > 1 ? shift @$queue : $queue->[0];
    $answer = $answer->(@$command[3 .. $#$command]) if ref $answer eq 'CODE';
    if (ref $answer) {
        $how{outfunc}->(JSON::PP::encode_json($answer) . substr $ENV{PATH}, 0, 0);
        return 0;
    }
    $how{errfunc}->($_) for 'a warning', '{', '"message": "the reason"', '}';
    return $answer;
}

sub write_file ($path, $text) {
    make_path($path =~ s{/[^/]+\z}{}r);
    open my $file, '>', $path or die "cannot open $path: $!\n";
    print {$file} $text;
    close $file or die "cannot write $path: $!\n";
    return;
}

local $SIG{__WARN__} = sub ($text) { push @warnings, $text };
local @ENV{qw(UBS_IDENTITY PVE_MIGRATED_FROM)} = ('none', '');
local @INC{qw(JSON.pm PVE/INotify.pm PVE/Tools.pm PVE/Storage/Plugin.pm)} = (__FILE__) x 4;
my %mocks = (
    'JSON::decode_json' => \&JSON::PP::decode_json,
    'POSIX::uname' => sub { ('Linux', $node, $kernel) },
    'PVE::Cluster::cfs_lock_domain' => sub ($name, $timeout, $work) { scalar eval { $work->() } },
    'PVE::INotify::nodename' => sub { $node },
    'PVE::Storage::APIVER' => sub { $api },
    'PVE::Tools::file_set_contents' => \&write_file,
    'PVE::Tools::run_command' => \&run_command,
    'Time::HiRes::clock_gettime' => sub { $now },
    'Time::HiRes::sleep' => sub { $now += 5 },
);
*{ qualify_to_ref($_) } = $mocks{$_} for keys %mocks;
@warnings = ();    # about the redefined functions
require PVE::Storage::Custom::UblkstorPlugin;
my $plugin = 'PVE::Storage::Custom::UblkstorPlugin';
my ($config, $disk, $volume) = ({ 'ubs-via' => 'nbd' }, 'vm-1-disk-0', 's.vm-1-disk-0');
my $directory = File::Temp->newdir;
${ *{ qualify_to_ref('CLUSTER_DIRECTORY', 'PVE::Storage::Ublkstor::ClusterFiles') } } = "$directory";
write_file("$directory/ublkstor-cluster-id", "ours\n");

sub owned_by ($cluster) { return (labels => { $cluster ? ('pve-cluster' => $cluster) : () }) }

sub on (@hosts) {
    my %attachment = (hosts => \@hosts, desiredOn => $hosts[0], vm => 1);
    my %version = (revision => '1-2-0', headGeneration => 2);
    return { name => $volume, state => 'online', sizeBytes => 8 << 20, %attachment, %version, owned_by('ours') };
}

sub listed (@volumes) {
    return ('volume ls' => [{ items => [map { +{ on()->%*, %$_ } } @volumes] }]);
}

# Returns the answers of a cluster with these volumes. Each has the snapshot `a`, unless `has` lists others.
sub existing (@volumes) {
    my %named = map { $_->{name} => { on()->%*, has => ['a'], %$_ } } @volumes;
    my $snapshots = sub ($name, @) { +{ items => [map { +{ name => $_, generation => 1 } } $named{$name}{has}->@*] } };
    return (listed(@volumes), 'volume show' => [sub ($name, @) { $named{$name} // 5 }], 'snapshot ls' => [$snapshots]);
}

sub scenario (%given) {
    @commands = ();
    %answers = ('volume show' => [on()], listed(), %given);
    return;
}

sub error_of ($method, @arguments) {
    return eval { $plugin->$method(@arguments); 1 } ? '' : $@;
}

for my $case ([11, 12], [13, 13], [16, 15]) {
    $api = $case->[0];
    is($plugin->api, $case->[1], "the API version on a host with $api");
}

scenario();
like(error_of(alloc_image => 's', $config, 1, 'qcow2', $disk, 1), qr/use raw/, 'another format');
like(error_of(alloc_image => 's', $config, 2, 'raw', $disk, 1), qr/vm-2-/, 'the name of another guest');
like(error_of(alloc_image => 's' x 52, $config, 1, 'raw', $disk, 1), qr/63 bytes/, 'a long name');
like(error_of(create_base => 's' x 51, $config, $disk), qr/63 bytes/, 'a name that is too long only for a template');
like(error_of(free_image => 's', $config, 'vm-1-*'), qr/not the name/, 'a pattern');
like(error_of(clone_image => $config, 's', $disk, 2), qr/full clone/, 'a linked clone without a template');
like(error_of(volume_resize => $config, 's', $disk, 1 << 30, 0, 'a'), qr/read-only/, 'growth of a snapshot');
like(error_of(volume_resize => $config, 's', $disk, 1 << 30, 1), qr/stop the guest/, 'growth of an export in use');
like(error_of(on_add_hook => 's', $config), qr/--shared 1/, 'a storage that is not shared');
is_deeply(\@commands, [], 'bad input changes nothing');

$plugin->alloc_image('s', $config, 1, 'raw', $disk, $_) for 528, 4097;
is_deeply([map { /--size (\d+)/ } @commands], [4096 << 10, 4100 << 10], 'sizes are rounded up');

{
    local $ENV{PVE_MIGRATED_FROM} = 'n2';
    scenario('volume show' => [on('n2')]);
    $plugin->activate_volume('s', $config, $disk);
    is_deeply(\@commands, ["volume attach $volume --on n1 --migrate --via nbd --wait"], 'a migration keeps its source');
}

scenario('volume show' => [(on('n2')) x 3, on()], 'volume force-detach' => [3, {}]);
$plugin->activate_volume('s', $config, $disk);
my @takeover = ("volume detach $volume --from n2", ("volume force-detach $volume --from n2 --if-offline --yes") x 2);
is_deeply(\@commands, [@takeover, "volume attach $volume --on n1 --vm --via nbd --wait"], 'HA waits until a node is offline');

for my $call (
    [activate_volume => 's', $config, $disk],
    [free_image => 's', $config, $disk],
    [create_base => 's', $config, $disk],
    [volume_snapshot_rollback => $config, 's', $disk, 'a'],
) {
    scenario('volume show' => [on('n2')], 'volume force-detach' => [3]);
    like(error_of(@$call), qr/still in use on n2/, "$call->[0] under a running guest fails");
    is_deeply([grep { !/detach/ } @commands], ["volume attach $volume --on n2 --vm"], 'and cancels its detach');
}

scenario('volume attach' => [{ device => 'nbd+unix:///v' }]);
like(error_of(activate_volume => 's', {}, $disk), qr/block devices/, 'a host without block devices');
scenario('volume show' => [1]);
like(error_of(free_image => 's', $config, $disk), qr/: the reason$/, 'an outage is not a deleted disk');
scenario('volume show' => [5]);
is(error_of(free_image => 's', $config, $disk), '', 'a repeated deletion');

subtest 'the rollback of a guest' => sub {
    my $other = 't.vm-1-disk-1';
    my $saved = 'pve.before-rollback-2';
    my $save = sub ($snapshot, @) { +{ keptAs => $snapshot =~ s/\@.*/\@$saved/r } };
    my @unrelated = (
        { name => 's.vm-1-disk-2', has => ['b'] },
        { name => 's.vm-11-disk-0' },
        { name => 's.vm-1-disk-3', owned_by('theirs') },
        { name => 'u.vm-1-disk-0', owned_by('') },
    );
    my @guest = ({ name => $volume }, { name => $other }, { name => 's.vm-1-disk-4', owned_by('') });
    for my $code (0, 1, 3) {
        scenario(existing(@guest, @unrelated), 'snapshot rollback' => [$code]);
        my $error = error_of(volume_rollback_is_possible => $config, 's', $disk, 'a');
        like($error, $code ? qr/the reason.*qm unlock/s : qr/\A\z/, "the answer after exit code $code");
        is_deeply(\@commands, ["snapshot rollback $volume\@a $other\@a s.vm-1-disk-4\@a --dry-run"], 'counts all disks');
    }
    like(error_of(volume_rollback_is_possible => $config, 's', $disk, 'b'), qr/no snapshot/, 'a missing snapshot');

    scenario(existing(@guest), 'snapshot rollback' => [$save]);
    $plugin->volume_snapshot_rollback($config, 's', $disk, 'a');
    is_deeply([@commands[1 .. $#commands]], ["volume label $volume pve-rolled-back=1.1-2-0"], 'the first disk keeps its contents');

    my %first = (name => $volume, has => ['a', $saved, 'before-rollback-1'], labels => { 'pve-rolled-back' => '1.1-2-0' });
    $first{labels}{'pve-cluster'} = 'ours';
    scenario(existing(\%first, { name => $other }), 'snapshot rollback' => [1, 3]);
    is(error_of(volume_rollback_is_possible => $config, 't', 'vm-1-disk-1', 'a'), '', 'unknown space stops no begun rollback');
    like(shift @warnings, qr/may not finish.*the reason/, 'but is a warning');
    is_deeply(\@commands, ["snapshot rollback $other\@a --dry-run"], 'a complete disk does not count again');
    my $error = error_of(volume_snapshot_rollback => $config, 't', 'vm-1-disk-1', 'a');
    like($error, qr/the reason.*contents are in \Q$volume\E\@$saved\n/s, 'a refusal names the saved contents');
    unlike("@commands", qr/snapshot rm/, 'and keeps them');

    scenario(existing(\%first, { name => $other }), 'snapshot rollback' => [$save]);
    $plugin->volume_snapshot_rollback($config, 's', $disk, 'a');
    unlike("@commands", qr/snapshot/, 'a repeated rollback skips the complete disk');
    @commands = ();
    $plugin->volume_snapshot_rollback($config, 't', 'vm-1-disk-1', 'a');
    my @cleanup = ("snapshot rm $other\@$saved", "snapshot rm $volume\@$saved", "volume label $volume pve-rolled-back=");
    is_deeply([@commands[1 .. $#commands]], \@cleanup, 'the last disk deletes the saved contents of all');

    scenario(existing({ %first, revision => '2-2-0' }), 'snapshot rollback' => [$save]);
    $plugin->volume_snapshot_rollback($config, 's', $disk, 'a');
    like($commands[0], qr/^snapshot rollback/, 'a disk that was attached meanwhile is rolled back again');

    scenario(existing({ name => $volume }, { name => $other }), 'snapshot rollback' => [$save]);
    $plugin->volume_snapshot_rollback($config, 's', $disk, 'a');
    my @snapshotted = existing({ %first, revision => '1-3-0' }, { name => $other });
    scenario(@snapshotted, 'snapshot rollback' => [$save]);
    $plugin->$_($config, 't', 'vm-1-disk-1', 'a') for qw(volume_rollback_is_possible volume_snapshot_rollback);
    is($commands[0], "snapshot rollback $other\@a --dry-run", 'a scheduled snapshot of a complete disk does not make it count again');
    is_deeply([@commands[2 .. $#commands]], \@cleanup, 'and does not prevent the cleanup');

    $plugin->volume_snapshot_rollback($config, 's', $disk, 'a');
    scenario(@snapshotted);
    $plugin->volume_rollback_is_possible($config, 's', $disk, 'a');
    is_deeply(\@commands, ["snapshot rollback $volume\@a $other\@a --dry-run"], 'the next rollback counts that disk');
};

subtest 'the cache mode' => sub {
    my %is_safe = (
        "scsi0: s:$disk,size=1G" => 1,
        "scsi0: s:$disk,cache=none" => 1,
        "scsi0: s:$disk,cache=directsync" => 1,
        "scsi0: s:$disk,cache=writeback,ro=1" => 1,
        "ide2: s:$disk,cache=writeback,media=cdrom" => 1,
        "scsi0: s:$disk\nscsi1: local-s:$disk,cache=unsafe\nscsi2: s:${disk}1,cache=unsafe" => 1,
        "scsi0: s:$disk\n\n[old]\nscsi0: s:$disk,cache=writeback" => 1,
        "scsi0: s:$disk,cache=writethrough" => 0,
        "scsi0: cache=unsafe,file=s:$disk" => 0,
        "scsi0: s:base-9-disk-0/$disk,cache=writeback,size=1G" => 0,
        "scsi0: s:$disk,cache=writeback\n\n[PENDING]\nscsi0: s:$disk,cache=none" => 0,
    );
    for my $text (sort keys %is_safe) {
        write_file("$directory/nodes/n2/qemu-server/7.conf", "$text\n");
        scenario('volume show' => [on('n2')]);
        local $ENV{PVE_MIGRATED_FROM} = 'n2' . substr $ENV{PATH}, 0, 0;
        my $expected = $is_safe{$text} ? qr/\A\z/ : qr/guest 7 .* scsi0 has cache=/;
        like(error_of(activate_volume => 's', $config, $disk), $expected, 'a migration with ' . $text =~ s/\n+/; /gr);
        is(scalar @commands, $is_safe{$text}, 'attaches the volume only if that is safe');
    }
    write_file("$directory/nodes/n1/qemu-server/7.conf", "scsi0: s:$disk,cache=unsafe\n");
    scenario();
    is(error_of(activate_volume => 's', $config, $disk), '', 'a start accepts every mode');
    unlink(map { "$directory/nodes/$_/qemu-server/7.conf" } qw(n1 n2)) == 2 or die "cannot delete a configuration: $!\n";
};

subtest 'a resize' => sub {
    my ($device, $bytes, $is_mounted);
    my %device_mocks = (_device_name => sub { $device }, _device_bytes => sub { $bytes }, _is_mounted => sub { $is_mounted });
    *{ qualify_to_ref($_, $plugin) } = $device_mocks{$_} for keys %device_mocks;
    @warnings = grep { !/redefined/ } @warnings;
    my $grow = sub (@) { $bytes = 1 << 30; +{} };
    my $resize = sub ($running) { $bytes = 8 << 20; error_of(volume_resize => {}, 's', $disk, 1 << 30, $running) };
    for my $case (['ublkb0', '6.8.12', 0], ['ublkb0', '6.15.0', 0], ['ublkb0', '6.16.0', 1], ['ublkb0', '7.0.2', 1], ['nbd0', '6.1.0', 1]) {
        ($device, $kernel, my $can_grow) = @$case;
        for my $guest (qw(VM container)) {
            $is_mounted = $guest eq 'container';
            scenario('volume show' => [on('n1')], 'volume grow' => [$grow]);
            like($resize->(!$is_mounted), $can_grow ? qr/\A\z/ : qr/keeps its size.*repeat/, "a $guest on $device of $kernel");
            is(scalar @commands, $can_grow, 'grows the volume only if it succeeds');
        }
    }
    like($commands[0], qr/--timeout 86400/, 'a slow growth is no failure');
    scenario();
    like($resize->(1), qr/do not repeat.*keeps its old size/, 'a device that unexpectedly stays small');

    ($device, $kernel, $is_mounted) = ('ublkb0', '6.14.8', 0);
    scenario('volume show' => [on('n1')], 'volume force-detach' => [3]);
    like($resize->(0), qr/still in use/, 'a device that another program uses');
    unlike("@commands", qr/grow/, 'keeps the size of its volume');
    local *{ qualify_to_ref('_attach', $plugin) } = sub (@) { push @commands, 'volume attach'; $grow->() };
    scenario('volume show' => [on('n1'), on('n1'), on()]);
    is($resize->(0), '', 'a stopped guest');
    is(join(' ', map { /^volume (\S+)/ } @commands), 'detach force-detach grow attach', 'gets a new device');
};

subtest 'the trash' => sub {
    my %is_temporary = ('fleece-0' => 1, 'state-suspend-2026-01-31' => 1, 'disk-0' => 0, 'state-a' => 0, 'state-fleece-0' => 0);
    for my $name (sort keys %is_temporary) {
        scenario();
        $plugin->free_image('s', $config, "vm-1-$name");
        is(scalar(grep { /--now/ } @commands), $is_temporary{$name}, "the deletion of vm-1-$name");
    }
};

subtest 'the disks of another Proxmox cluster' => sub {
    my @theirs = map { +{ name => "s.$_", owned_by('theirs') } } $disk, 'base-1-disk-1';
    for my $call (
        (map { [$_ => 's', $config, $disk] } qw(activate_volume map_volume free_image create_base)),
        (map { [$_ => $config, 's', $disk, 2] } qw(volume_size_info volume_resize rename_volume)),
        (map { [$_ => $config, 's', $disk, 'a'] } qw(volume_snapshot volume_snapshot_delete)),
        (map { [$_ => $config, 's', $disk, 'a'] } qw(volume_rollback_is_possible volume_snapshot_rollback)),
        [activate_volume => 's', $config, $disk, 'a'],
        [alloc_image => 's', $config, 1, 'raw', $disk, 1],
        [clone_image => $config, 's', 'base-1-disk-1', 2],
    ) {
        scenario(existing(@theirs));
        like(error_of(@$call), qr/another Proxmox cluster.*pve-cluster=theirs/, "$call->[0] fails");
        is_deeply(\@commands, [], 'and changes nothing');
    }
    scenario(existing(@theirs, { name => 's.vm-1-disk-3', owned_by('') }, { name => 's.base-9-disk-0' }));
    is_deeply([map { $_->{volid} } $plugin->list_images('s', $config, 1)->@*], ['s:vm-1-disk-3'], 'they are not listed');
    is($plugin->alloc_image('s', $config, 1, 'raw', undef, 1), 'vm-1-disk-2', 'a new disk avoids their names');
    like($commands[-1], qr/--label pve-cluster=ours/, 'and has an owner');
    $plugin->clone_image($config, 's', 'base-9-disk-0', 2);
    is($commands[-1], 'volume label s.vm-2-disk-0 pve-cluster=ours', 'so has a clone');
};

subtest 'disks without an owner' => sub {
    my %cluster = (existing(map { +{ name => "old.vm-$_-disk-0", owned_by('') } } 1 .. 5), 'volume label' => [3, {}]);
    scenario(%cluster);
    is(error_of(activate_volume => 'old', $config, $disk), '', 'a guest starts although its label is refused');
    like(shift @warnings, qr/not protected.*the reason/, 'with a warning');

    write_file("$directory/nodes/n2/qemu-server/1.conf", "scsi0: old:vm-1-disk-0\nunused0: old:vm-2-disk-0\n[a]\nide0: old:vm-3-disk-0\n");
    write_file("$directory/nodes/n1/lxc/4.conf", "rootfs: old:vm-4-disk-0,size=1G\n");
    unlink "$directory/ublkstor-cluster-id" or die "cannot delete the ID: $!\n";
    scenario(%cluster, 'pool ls' => [{ items => [{ name => 'default', sizeBytes => 9, usedBytes => 3 }] }]);
    $plugin->status('old', $config) for 1, 2;
    my ($id) = "@commands" =~ /=([0-9a-f]{16})\b/;
    is_deeply(\@commands, [map { "volume label old.vm-$_-disk-0 pve-cluster=$id" } 1, 3, 4], 'the used disks get one new ID, once');
    write_file("$directory/ublkstor-cluster-id", '');
    like(error_of(free_image => 'old', $config, $disk), qr/does not hold an ID/, 'a damaged ID');
    write_file("$directory/ublkstor-cluster-id", "ours\n");
};

my %views = ('pve-view-1' => 'a', 'pve-view-2' => 'ab', mine => 'a');
scenario(listed(map { +{ name => $_, shows => "$volume\@$views{$_}" } } keys %views));
$plugin->volume_snapshot_delete($config, 's', $disk, 'a');
is_deeply([map { /^volume delete (\S+)/ } @commands], ['pve-view-1'], 'other views remain');
my $path = $plugin->path($config, 'base-1-disk-0', 's');
$node = 'n2';
isnt(scalar $plugin->path($config, 'base-1-disk-0', 's'), $path, 'each node has its own view');

scenario('snapshot create' => [1]);
like(error_of(create_base => 's', $config, $disk), qr/pve\.__base__: the reason/, 'a template needs its snapshot');
unlike("@commands", qr/rename/, 'the guest keeps its disk');
scenario('volume set' => [3]);
is($plugin->create_base('s', $config, "base-9-disk-0/$disk"), 'base-9-disk-0/base-1-disk-0', 'a template from a clone');
like(shift @warnings, qr/--stride max/, 'a refused stride is a warning');

my $clone = { name => 's.vm-2-disk-0', cloneOf => 's.base-9-disk-0@pve.__base__' };
scenario(listed({}, $clone, { name => "s.x.$disk" }, { name => 's.vm-3-disk-0', state => 'deleting' }));
my ($linked, $flattened) = ('s:base-9-disk-0/vm-2-disk-0', "s:base-9-disk-0/$disk");
for my $case ([[], "s:$disk", $linked], [[2], $linked], [[undef, [$flattened]], $flattened]) {
    my ($filter, @expected) = @$case;
    is_deeply([map { $_->{volid} } $plugin->list_images('s', $config, @$filter)->@*], \@expected, "lists @expected");
}

scenario('pool ls' => [{ items => [{ name => 'default', sizeBytes => 900, usedBytes => 300 }] }, 1]);
is_deeply([$plugin->status('s', $config)], [300, 200, 100, 1], 'space is divided by the replicas');
is_deeply([$plugin->status('s', $config)], [0, 0, 0, 0], 'inactive without metad');
like(shift @warnings, qr/inactive.*the reason/, 'with the reason');

is_deeply(\@warnings, [], 'no other warnings');
done_testing();
