#!/usr/bin/perl
# Checks that the package's unit delays the guests for a limited time, and that its failure cannot stop them.
#   prove tests/proxmox/boot_order.t
use v5.36;
use Test::More;

my $name = 'ublkstor-proxmox-wait.service';

sub lines_of ($path) {
    open my $file, '<', $path or die "cannot open $path: $!\n";
    chomp(my @lines = readline $file);
    close $file or die "cannot read $path: $!\n";
    return @lines;
}

my %unit;
for my $line (lines_of("deploy/proxmox/$name")) {
    push $unit{$1}->@*, split ' ', $2 if $line =~ /\A(\w+)=(.*)/;
}
my @starters = qw(pve-guests.service pve-ha-lrm.service);
is_deeply($unit{Before}, \@starters, 'the unit precedes both services that start guests');
is_deeply($unit{Type}, ['oneshot'], 'and they wait for the end of its command');
is_deeply(
    [map { (split)[1] } lines_of('deploy/debian/ublkstor-proxmox.links')],
    [map { "usr/lib/systemd/system/$_.wants/$name" } qw(pve-guests.service multi-user.target)],
    'a boot wants it but does not require it, and a restart of pve-ha-lrm does not start it',
);
is_deeply($unit{After}, [qw(network-online.target pve-cluster.service)], 'it follows only what Proxmox waits for anyway');
is_deeply($unit{RemainAfterExit}, ['yes'], 'it runs once in a boot');
my ($minutes) = "@{ $unit{ExecStart} }" =~ /--timeout (\d+)m/;
my ($seconds) = "@{ $unit{TimeoutStartSec} }" =~ /\A(\d+)s\z/;
ok($seconds > $minutes * 60 && $seconds <= $minutes * 60 + 60, 'systemd ends a command that exceeds its time limit');
done_testing();
