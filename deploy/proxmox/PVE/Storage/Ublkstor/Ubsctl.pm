package PVE::Storage::Ublkstor::Ubsctl;

# Runs `ubsctl -o json` for the storage plugin.

use v5.36;

use Exporter qw(import);
use JSON ();
use PVE::Tools ();
use Time::HiRes qw(CLOCK_MONOTONIC);

our @EXPORT_OK = qw($NOT_FOUND $REFUSED $STATUS_TIMEOUT_S $TASK_TIMEOUT_S is_live live_volumes now poll run_ubsctl ubsctl);

our ($REFUSED, $NOT_FOUND) = (3, 5);    # exit codes of ubsctl
our $STATUS_TIMEOUT_S = 5;
our $TASK_TIMEOUT_S = 86_400;           # for work that would continue after Proxmox had reported a failure

my $IDENTITY = '/etc/ublkstor/hypervisor.pem';
my $POLL_INTERVAL_S = 0.25;

# Returns the JSON document, or nothing for the exit code `tolerate`. Dies with ubsctl's message after other failures.
sub run_ubsctl ($arguments, %how) {
    my @identity = !$ENV{UBS_IDENTITY} && -e $IDENTITY ? ('--identity', $IDENTITY) : ();
    my ($output, $errors) = ('', '');
    my $code = PVE::Tools::run_command(
        ['ubsctl', @$arguments, @identity, qw(-o json)],
        outfunc => sub ($line) { $output .= "$line\n" },
        errfunc => sub ($line) { $errors .= "$line\n" },
        noerr => 1,
        timeout => $how{timeout},
    );
    if ($code == 0) {
        # pvedaemon runs in taint mode, and the capture allows names from the document in later commands.
        my ($document) = $output =~ /(\S.*)/s;
        return JSON::decode_json($document // '{}');
    }
    return if $code == ($how{tolerate} // 0);
    my ($document) = $errors =~ /^(\{.*\})/ms;
    my $message = eval { JSON::decode_json($document // '{}')->{message} } || $errors || "exit code $code";
    chomp $message;
    die "ubsctl @$arguments: $message\n";
}

sub ubsctl (@arguments) { return run_ubsctl(\@arguments) }

sub now () { return Time::HiRes::clock_gettime(CLOCK_MONOTONIC) }

# Returns whether the condition became true in time.
sub poll ($seconds, $condition) {
    my $deadline = now() + $seconds;
    until ($condition->()) {
        return 0 if now() >= $deadline;
        Time::HiRes::sleep($POLL_INTERVAL_S);
    }
    return 1;
}

sub is_live ($shown) { return $shown->{state} !~ /^delet/ }

sub live_volumes (%how) {
    return grep { is_live($_) } run_ubsctl([qw(volume ls)], %how)->{items}->@*;
}

1;
