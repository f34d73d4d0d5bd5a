#!/usr/bin/perl
# Calls one function of the real PVE::Storage as one node, and prints the result as text or JSON.
#   storage.pl NODE STORAGE_CFG FUNCTION [ARGUMENT...]      `-` is an undefined argument, and [X] is a list
# The folder of STORAGE_CFG stands for /etc/pve.
use v5.36;
use File::Basename qw(dirname);
use JSON ();
use Symbol qw(qualify_to_ref);

my ($node, $file, $function, @arguments) = @ARGV;

# These six modules need a Proxmox cluster or Ceph. The test makes one call at a time, so it needs no lock.
my @absent = map { "PVE/$_.pm" } qw(APIClient/LWP Cluster DataCenterConfig RADOS RPCEnvironment SSHInfo);
local @INC{@absent} = (__FILE__) x @absent;
my %cluster = (
    (map { ("cfs_${_}_file" => sub { +{} }) } qw(register read write lock)),
    cfs_lock_storage => sub ($storeid, $timeout, $work, @rest) { scalar eval { $work->(@rest) } },
    cfs_lock_domain => sub ($name, $timeout, $work, @rest) { scalar eval { $work->(@rest) } },
    get_vmlist => sub { +{ ids => {} } },
);
*{ qualify_to_ref($_, 'PVE::Cluster') } = $cluster{$_} for keys %cluster;
*{ qualify_to_ref('PVE::Cluster::import') } = sub ($class, @names) {
    my $importer = caller;
    *{ qualify_to_ref($_, $importer) } = $cluster{$_} for @names;
};

# PVE::Storage finds plugins only in /usr/share, and initializes those that are registered when it loads.
require PVE::Storage::Custom::UblkstorPlugin;
PVE::Storage::Custom::UblkstorPlugin->register();
${ *{ qualify_to_ref('CLUSTER_DIRECTORY', 'PVE::Storage::Ublkstor::ClusterFiles') } } = dirname($file);
require PVE::Storage;
die "the plugin does not support this storage API\n" if PVE::Storage::Custom::UblkstorPlugin->api != PVE::Storage::APIVER();
undef &PVE::INotify::nodename;
*{ qualify_to_ref('PVE::INotify::nodename') } = sub { $node };

my $config = PVE::Storage::Plugin->parse_config($file, PVE::Tools::file_get_contents($file));
delete $config->{ids}{local};
my $call = PVE::Storage->can($function) // die "PVE::Storage has no function $function\n";
my $result = $call->($config, map { $_ eq '-' ? undef : /\A\[(.*)\]\z/ ? ["$1"] : $_ } @arguments);
say ref $result ? JSON->new->pretty->canonical->encode($result) : $result // '';
