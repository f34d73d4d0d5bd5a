//! Preserves the exact text that event log entries and error messages have in clusters at the released levels (state
//! versions) 11 and 12. Each pair has the current template and the released one.
//!
//! The second template of each pair is replicated state of released versions. Never change it, not even to correct it.
//! A message that is not listed here has the same wording at all levels, and is just as frozen.

/// Pairs of the current template, exactly as it is passed to `text!`, and the template of levels 11 and 12.
pub(super) const TEMPLATES: &[(&str, &str)] = &[
    (
        "the backup location has {bytes} bytes",
        "a backup that is called with {bytes} bytes",
    ),
    (
        "volume {name} cannot be restored with open access",
        "volume {name}: restored with open access",
    ),
    (
        "restore it without open access, and attach it with clientd",
        "restore it for hosts with clientd",
    ),
    (
        "the snapshot is deleted automatically when the restore completes (`ubsctl resilver ls --watch`)",
        "it goes by itself when all is there (`ubsctl resilver ls --watch`)",
    ),
    (
        "volume {name} has no attach request for {host}",
        "volume {name} is not wanted on {host}",
    ),
    (
        "attach it with `ubsctl volume attach {name} --on {host}`",
        "ask for it with `ubsctl volume attach {name} --on {host}`",
    ),
    (
        "attach it again, which verifies it against its stores",
        "attach it again; that asks its stores",
    ),
    (
        "{store} is not a store of volume {name}",
        "{store} holds nothing of volume {name}",
    ),
    ("a backup interval of", "a backup each"),
    (
        "a backup interval of {every_s} s is too short",
        "a backup each {every_s} s",
    ),
    (
        "volume {name} cannot be backed up, because it has no snapshots of its own",
        "backups of {name}, which has no snapshots of its own",
    ),
    (
        "wait until it is complete; `ubsctl volume explain {name}` shows what it is waiting for",
        "wait until it is; `ubsctl volume explain {name}` says what it waits for",
    ),
    (
        "volume {name} has only {count} replicas of some data, so requiring {replicas} would block its IO",
        "volume {name} has {count} replicas of some data so far, and would hold its IO below {replicas}",
    ),
    (
        "wait until the other replicas are in sync (`ubsctl moves`)",
        "wait until the others are there (`ubsctl moves`)",
    ),
    ("a trash retention of", "deleted volumes kept for"),
    ("{setting} {seconds} s is too long", "{setting} {seconds} s"),
    (
        "restore it first: `ubsctl volume restore {name}`",
        "take it back first: `ubsctl volume restore {name}`",
    ),
    (
        "volume {name} is moving off a store on which its clone would be placed",
        "volume {name} is just leaving a store that its clone would lie on",
    ),
    (
        "try again when the replacement store is back online (`ubsctl moves`)",
        "try again when the store that takes its place is back (`ubsctl moves`)",
    ),
    (
        "volume {name} is moving off its last in-sync store, and its clone would be placed on the other stores",
        "volume {name} is just leaving its last store in sync, and its clone would lie on the others",
    ),
    (
        "a clone of {snapshot} would have a chain of {parents} parent volumes",
        "a clone of {snapshot} would have {parents} volumes under it, each a clone of the next",
    ),
    (
        "the limit is {max}; make a full copy (`ubsctl snapshot export`, `import`), and clone the copy",
        "there may be {max}; write a copy instead (`ubsctl snapshot export`, `import`), and clone that",
    ),
    (
        "volume {name} has clones that depend on its snapshots: {names}",
        "volume {name} has clones, which show its snapshots: {names}",
    ),
    ("a replacement timeout of", "lost stores replaced after"),
    (
        "choose another name; if this is the same server after a reinstallation, start it under another name, and \
         rename it after `ubsctl server rm {name}`",
        "choose another name; if this is that server, installed anew, it serves its stores under the other name, \
         and can have this one back after `ubsctl server rm {name}`",
    ),
    (
        "{nqn} is the NQN of a clientd",
        "{nqn} is the name of a clientd",
    ),
    (
        "start clientd on that host, and it registers itself; for a standard host, use the NQN in /etc/nvme/hostnqn",
        "start clientd on that host, it registers itself; of a standard host give what /etc/nvme/hostnqn says",
    ),
    (
        "{nqn} is the NQN of a storaged or a snapshot reader",
        "{nqn} is the name of a storaged or a reader of snapshots",
    ),
    (
        "these NQNs are admitted automatically; for a standard host, use the NQN in /etc/nvme/hostnqn",
        "these are admitted by themselves; of a standard host give what /etc/nvme/hostnqn says",
    ),
    (
        "a note of {bytes} bytes is too long",
        "a note of {bytes} bytes",
    ),
    (
        "{setting} of {percent} % is out of range",
        "{setting} of {percent} %",
    ),
    ("cluster {name} was initialised", "cluster {name} begins"),
    ("is to be attached on {host}", "is wanted on {host}"),
    ("is to be detached", "is wanted nowhere"),
    ("is growing to", "is to have"),
    ("has grown to", "has"),
    ("accepts new slices again", "takes new slices again"),
    ("is cordoned and accepts no new slices", "takes nothing new"),
    (
        "is draining: its replicas are moving to other stores",
        "is to be empty: volumes move away from it",
    ),
    (
        "was renamed from {previous}",
        "was called {previous} before",
    ),
    ("has new labels", "has other labels"),
    (
        "was moved to the trash for {seconds} s",
        "is deleted, and kept for {seconds} s",
    ),
    ("was restored from the trash", "is there again"),
    (
        "no longer needs its replica on {from}",
        "does not need {from} any more",
    ),
    (
        "has been fully restored from its backup",
        "has all of the backup that it was restored from",
    ),
    (
        "is now backed up to bucket {bucket} on a schedule",
        "is backed up to bucket {bucket} by itself",
    ),
    (
        "is no longer backed up to bucket {bucket} on a schedule",
        "is not backed up to bucket {bucket} by itself any more",
    ),
    (
        "has backup {number} in bucket {bucket}",
        "has point {number} in bucket {bucket}",
    ),
    (
        "now blocks IO when it has fewer than {count} in-sync replicas",
        "holds IO below {count} in-sync replicas",
    ),
    (
        "was force-detached from {host}",
        "taken from {host} by force",
    ),
    (
        "lost its replica on {store}",
        "{store} has lost what it had of it",
    ),
    (
        "began an offline resilver on {server} ({epoch})",
        "is resilvered by {server}, nobody has it attached ({epoch})",
    ),
    (
        "ended its offline resilver on {server}",
        "let go by {server}",
    ),
    (
        "was found on its stores; the metadata backup does not have its name",
        "was found on its stores; its name was lost with the record of it",
    ),
    (
        "was aborted: its volumes could not all be cut at the same moment",
        "is given up: not all volumes could be cut at one moment",
    ),
    (
        "is no longer retained, because its clones are gone",
        "was kept for clones, which are gone",
    ),
    (
        "is deleted; its space is freed when a running resilver has copied it",
        "is deleted; its space comes back when a store that is being brought up to date has it",
    ),
    (
        "is no longer retained, because no resilver needs it",
        "was kept for a copy, which needs it no more",
    ),
    (
        "is being rolled back to snapshot {to}",
        "is to show what its snapshot {to} shows",
    ),
    (
        "was rolled back to snapshot {to}",
        "shows what its snapshot {to} shows",
    ),
    (
        "was being rolled back to {to} when the restored metadata backup was taken; if that rollback never \
         completed, roll the volume back again before using it",
        "was being rolled back to {to} when the backup was made that metad was restored from; if that was never \
         completed, roll it back again before it is used",
    ),
    (
        "is a clone of {snapshot}, and waits for its slices",
        "waits for its slices, which begin with {snapshot}",
    ),
    (
        "the cluster is at {level}: releases that do not support it can no longer join",
        "the cluster is at {level}: releases before that one cannot take part",
    ),
    (
        "stores may be provisioned to {overcommit} % of their size, and accept no new slices once {high_water} % \
         full",
        "stores may promise {overcommit} % of their size and are given nothing new from {high_water} % on",
    ),
    (
        "; a store is replaced after it has been offline for {seconds} s",
        "; others take the place of a store that is away for {seconds} s",
    ),
    (
        "; automatic rebalancing is enabled",
        "; volumes move until stores are filled evenly",
    ),
    ("{object} was removed", "{object} is forgotten"),
    (
        "{store} holds a replica of volume {name}",
        "{store} holds a part of volume {name}",
    ),
    (
        "move its replicas to other stores: `ubsctl store evacuate {id}`. If its disk works, it can also be put \
         into any server of this cluster",
        "let its volumes move away: `ubsctl store evacuate {id}`. If its disk works, it can also be put into any \
         server of this cluster",
    ),
    ("{store} was declared lost", "{store} was given up"),
    (
        "volume {name} is verified, so it is not waiting for a store that metad does not know",
        "volume {name} waits for no store that metad has forgotten",
    ),
    (
        "{store} has no replica of volume {name}",
        "{store} has nothing of volume {name}",
    ),
    (
        "timed out before it learned that its group snapshot was cut",
        "did not hear in time that all volumes of its snapshot were cut",
    ),
    (
        "timed out holding its writes for a group snapshot, waiting for {late}",
        "has held its writes in vain for {late}",
    ),
    (
        "volume {name} has its only in-sync replica of some data on the servers that would be left out",
        "volume {name} has its only in-sync copy of some data on those that are to be left out",
    ),
    (
        "the offline resilver of volume {name} is not assigned to {server}",
        "volume {name} is not to be resilvered by {server}",
    ),
    (
        "wait for the next change of this server's desired state",
        "wait for the next change of what this server should do",
    ),
    (
        "{member} is not a valid ID for a metad member",
        "a member {member} of metad",
    ),
    (
        "member {member} of metad is being removed",
        "member {member} of metad is to leave",
    ),
    (
        "member {member} of metad is to join at {address}",
        "member {member} of metad is to take part at {address}",
    ),
    (
        "server {name} cannot be in maintenance mode for more than {max} s",
        "server {name} in maintenance for more than {max} s",
    ),
    (
        ", because {servers} may also be offline",
        ", as {servers} may be off, too",
    ),
    (
        "volume {name} is attached, so its host may have written to it",
        "volume {name} is attached: somebody may have written to it",
    ),
    ("specify what it contains", "say what it holds"),
    (
        "name the store that the replica should leave",
        "name the store that it is to leave",
    ),
    (
        "{store} already has this replica of volume {name}",
        "{store} has this part of volume {name} already",
    ),
    (
        "volume {name} requires {min} in-sync replicas, and would have only {replicas}",
        "volume {name} holds IO below {min} in-sync replicas, and would have {replicas}",
    ),
    (
        "{replacement} is currently replacing {store} in volume {name}",
        "{replacement} is just taking the place of {store} in volume {name}",
    ),
    ("remove the replacement first", "let go of that one first"),
    (
        "volume {name} {how} on {host}, and a rollback would change its contents while it is in use",
        "volume {name} {how} on {host}, and what it shows would change under its user",
    ),
    (
        "wait until the rollback completes; `ubsctl volume explain {name}` shows its progress",
        "wait until that is done; `ubsctl volume explain {name}` says how far it is",
    ),
    (
        "{id} was reverted to an old image, and has the only in-sync replica of some data of volume {name}, while \
         other stores have newer data of that volume",
        "{id} was set back, and has the only in-sync copy of some data of volume {name}, of which other data is \
         newer elsewhere",
    ),
    (
        "bring back the other stores of the volume, or delete it; if all were reverted, restore metad too",
        "bring back the other stores of the volume, or delete it; if all were set back, restore metad too",
    ),
    (
        "{id} was reverted to an old image, and has the only in-sync replica of clone {name}, while other stores \
         have newer data of its parent {parent}",
        "{id} was set back, and has the only in-sync copy of volume {name}, a clone of {parent}, of which others \
         have newer data",
    ),
    (
        "a snapshot cannot cover {count} volumes",
        "a snapshot of {count} volumes",
    ),
    ("complete the pending snapshot", "complete what is pending"),
    (
        "volume {name} is open to standard NVMe hosts, so it does not support snapshots",
        "volume {name} is open to standard NVMe hosts, which know nothing of snapshots",
    ),
    (
        "wait until a storaged has verified it against its stores; `ubsctl volume explain` shows what prevents that",
        "wait until a storaged has asked its stores; `ubsctl volume explain` says what keeps it from that",
    ),
    (
        "snapshot {volume}@{name} was aborted and has not been deleted yet",
        "snapshot {volume}@{name} was given up and is not gone yet",
    ),
    (
        "choose another name, because this one would be ambiguous",
        "choose another name: commands for one would reach the other",
    ),
    (
        "volume {name}: a minimum of {min} in-sync replicas is out of range",
        "volume {name}: at least {min} in-sync replicas",
    ),
    (
        "volume {name} cannot have {replicas} replicas",
        "volume {name}: {replicas} replicas",
    ),
    (
        "{shard_bytes} bytes is not a valid shard size",
        "a shard of {shard_bytes} bytes",
    ),
    (
        " (stores that accept no new slices because they are full, offline, cordoned or draining: {count})",
        " (stores that take nothing new now, as they are full, away, cordoned or to be empty: {count})",
    ),
    (
        "stores (or bring back those that are offline)",
        "stores (or bring back those that are away)",
    ),
    (
        "servers (or bring back those that are offline)",
        "servers (or bring back those that are away)",
    ),
    (
        "add {more}, uncordon some, use fewer --replicas, or choose a --domain other than {domain}",
        "add {more}, uncordon some, ask for fewer --replicas, or choose another --domain than {domain}",
    ),
    (
        ", or create it on {count} stores and widen it later (`ubsctl volume set --stride {stride}`)",
        ", or make it on {count} and spread it then (`ubsctl volume set --stride {stride}`)",
    ),
    (
        "add stores, delete volumes, make the volume smaller, or raise the overcommit limit (`ubsctl cluster \
         limits`)",
        "add stores, delete volumes, make the volume smaller, or allow more promises (`ubsctl cluster limits`)",
    ),
    (
        "volume {name} has {count} snapshots, which would be deleted with it",
        "volume {name} has {count} snapshots, which would go with it",
    ),
    (
        "delete them first (`ubsctl snapshot rm {name}@NAME`), or run `ubsctl volume delete {name} --with-snapshots`",
        "delete them first (`ubsctl snapshot rm {name}@NAME`), or say `ubsctl volume delete {name} --with-snapshots`",
    ),
    (
        "{nsid} on {store} is still needed, so it must not be removed",
        "{nsid} on {store} is wanted, so it must not be removed",
    ),
    (
        "a stride of {stride} needs that many stores, with the replicas of each shard in different failure domains, \
         but only {stores} can be used",
        "a stride of {stride} needs as many stores, of which those with one shard are in different failure domains, \
         and {stores} can be used",
    ),
    (
        "each store would have to provision {size}, and only {found} of the {needed} required stores have that much \
         capacity",
        "each store would have to promise {size}, and {found} of the {needed} that are needed have so much room",
    ),
    (
        "volume {name} has or is growing to {bytes} bytes, and cannot shrink",
        "volume {name} has {bytes} bytes, or is about to, and does not shrink",
    ),
    (
        "{store} would be provisioned {excess} beyond its limit of {limit}",
        "{store} would have to promise {excess} more than the {limit} that it may",
    ),
    (
        "volume {name} is a clone of {parent}, and is placed on the same stores",
        "volume {name} is a clone of {parent}, and lies where that does",
    ),
    (
        "volume {name} was created on {first} stores, and {stride} is not a multiple of that",
        "volume {name} was made on {first} stores, and {stride} is no multiple of that",
    ),
    (
        "volume {name}: --stride {stride} is too large: there are {stores} stores, and the maximum is {max}",
        "volume {name}: --stride {stride}, and there are {stores} stores; the most is {max}",
    ),
    (
        "volume {name} is currently changing from {from} stores to {to}",
        "volume {name} is just changing from {from} stores to {to}",
    ),
    (
        "wait until that completes (`ubsctl moves`), or revert it with --stride {from}",
        "wait until it has (`ubsctl moves`), or go back with --stride {from}",
    ),
    (
        "volume {name} with {replicas} replicas, each on {stride} stores, would have no replica slot left for a \
         replacement store: there are {max} slots, and {taken} are taken",
        "volume {name} with {replicas} replicas, each on {stride} stores, would have no seat left for a store that \
         takes the place of another: there are {max}, and {taken} are taken",
    ),
    (
        "a clone of volume {name} still reads from its replica on {store}",
        "a clone of volume {name} looks through to {store}",
    ),
    (
        "wait until the clone has moved, which happens automatically",
        "wait until the clone has moved; that happens by itself",
    ),
    ("{store} accepts no new slices", "{store} takes nothing new"),
    (
        "{store} has no in-sync replica of {parent}, the parent of volume {name}",
        "{store} does not have what volume {name} begins with, of {parent}",
    ),
    ("move {parent} there first", "let {parent} move there first"),
    (
        "name a store in another failure domain",
        "name a store of another one",
    ),
    (
        "volume {name} is spread over {stride} stores, and has no free replica slot for another one",
        "volume {name} lies on {stride} stores, and has no seat for another one now",
    ),
    (
        "wait until its previous stores have deleted their slices, or remove those that are permanently lost \
         (`ubsctl store rm`){alternative}",
        "wait until stores that it has left have removed what they had of it, or remove those that are gone for \
         good (`ubsctl store rm`){alternative}",
    ),
    ("shows its progress", "says how far it is"),
    (
        "shows what the deletion is waiting for",
        "says what that waits for",
    ),
    (
        "name the volume that the snapshot belongs to",
        "name the volume that the snapshot is of",
    ),
];
