--------------------------- MODULE JournaledData ---------------------------
(* One store with a volatile cache, whose journal records may hold the data of first writes (ADR 0078).

   A value is the number of the write that produced it. An unmapped block reads as 0.
   Abstractions: each block has a fixed place on the device, and another volume uses that place while it is free.
   A record survives a power cut whole or not at all. There are no checksums, pages or failed writes. *)
EXTENDS Integers, Sequences, TLC

CONSTANTS Blocks, MaxWrites, MaxCrash, MaxDelete,
          FRedo,       \* an open writes the data of the newest record to its blocks
          FOverwrite,  \* an overwrite of such a block is answered only after a later record
          FFlush,      \* a record with data is durable only after a flush
          FProven,     \* an open skips a record that the superblock proves
          FCurrent,    \* an overwrite invalidates the copy in memory
          FSeal        \* no later entry joins a record with data

Foreign == -1
NoData == [b \in Blocks |-> 0]
Empty == [maps |-> {}, data |-> NoData, deletes |-> FALSE]

VARIABLES
  disk,     \* what a read of each place returns
  may,      \* what each place may hold after a power cut
  log,      \* all records, including the queued ones
  durable,  \* how many of them are durable
  proven,   \* the superblock's count of durable records
  mem,      \* the memory of the running store
  host,     \* for each block, the last write that was answered and the last that was flushed
  owner,    \* "volume", "deleting", or "other" once another volume has durably written every place
  phase, writes, crashes
vars == <<disk, may, log, durable, proven, mem, host, owner, phase, writes, crashes>>

Idle == [stage |-> "idle", maps |-> {}, covers |-> NoData, record |-> 0]
Fresh(mapped) == [mapped |-> mapped, open |-> {}, copy |-> NoData, run |-> Idle,
                  held |-> NoData,  \* the newest record with the block's data
                  busy |-> {},      \* blocks whose write is not answered yet
                  needs |-> NoData] \* the record for which that write waits

Init == /\ disk = [b \in Blocks |-> Foreign] /\ may = [b \in Blocks |-> {Foreign}]
        /\ log = <<>> /\ durable = 0 /\ proven = 0 /\ mem = Fresh({})
        /\ host = [answered |-> NoData, flushed |-> NoData]
        /\ owner = "volume" /\ phase = "serving" /\ writes = 0 /\ crashes = 0

Serving == phase = "serving" /\ owner = "volume"
Flushed == [b \in Blocks |-> {disk[b]}]
Read(b) == IF b \in mem.mapped THEN disk[b] ELSE 0

Write(b) ==
  /\ Serving /\ writes < MaxWrites /\ b \notin mem.busy /\ writes' = writes + 1
  /\ disk' = [disk EXCEPT ![b] = writes'] /\ may' = [may EXCEPT ![b] = @ \cup {writes'}]
  /\ LET first == b \notin mem.mapped
         needs == IF FOverwrite /\ mem.held[b] > 0 THEN mem.held[b] + 1 ELSE 0
     IN /\ log' = IF needs > Len(log) THEN Append(log, Empty) ELSE log
        /\ mem' = [mem EXCEPT !.mapped = @ \cup {b}, !.busy = @ \cup {b}, !.needs[b] = needs,
                              !.open = IF first THEN @ \cup {b} ELSE @,
                              !.copy[b] = IF first THEN writes' ELSE IF FCurrent THEN 0 ELSE @]
  /\ UNCHANGED <<durable, proven, host, owner, phase, crashes>>

Answer(b) ==
  /\ Serving /\ b \in mem.busy /\ durable >= mem.needs[b]
  /\ mem' = [mem EXCEPT !.busy = @ \ {b}, !.needs[b] = 0]
  /\ host' = [host EXCEPT !.answered[b] = disk[b]]
  /\ UNCHANGED <<disk, may, log, durable, proven, owner, phase, writes, crashes>>

Started(stage, record) ==
  [mem EXCEPT !.open = {}, !.copy = NoData,
              !.run = [stage |-> stage, maps |-> mem.open, covers |-> host.answered, record |-> record]]

StartWithData ==
  /\ Serving /\ mem.run = Idle /\ mem.open # {} /\ \A b \in mem.open : mem.copy[b] > 0
  /\ log' = Append(log, [Empty EXCEPT !.maps = mem.open, !.data = mem.copy])
  /\ mem' = [Started("record", Len(log')) EXCEPT
               !.held = [b \in Blocks |-> IF b \in mem.open THEN Len(log') ELSE mem.held[b]]]
  /\ UNCHANGED <<disk, may, durable, proven, host, owner, phase, writes, crashes>>

StartWithFlush ==
  /\ Serving /\ mem.run = Idle /\ may' = Flushed /\ mem' = Started("flush", 0)
  /\ UNCHANGED <<disk, log, durable, proven, host, owner, phase, writes, crashes>>

AppendMap ==
  /\ Serving /\ mem.run.stage = "flush"
  /\ log' = IF mem.run.maps = {} THEN log ELSE Append(log, [Empty EXCEPT !.maps = mem.run.maps])
  /\ mem' = [mem EXCEPT !.run.stage = "record", !.run.record = IF log' = log THEN 0 ELSE Len(log')]
  /\ UNCHANGED <<disk, may, durable, proven, host, owner, phase, writes, crashes>>

\* The flush covers only the writes that had completed when the run began.
Commit ==
  /\ phase = "serving" /\ durable < Len(log) /\ durable' = durable + 1
  /\ LET data == log[durable'].data
         Kept(b) == {v \in may[b] : \A c \in {data[b], mem.run.covers[b]} : c > 0 => v >= c}
     IN may' = IF data # NoData /\ FFlush THEN [b \in Blocks |-> Kept(b)] ELSE may
  /\ UNCHANGED <<disk, log, proven, mem, host, owner, phase, writes, crashes>>

EndRun ==
  /\ Serving /\ mem.run.stage = "record" /\ durable >= mem.run.record
  /\ host' = [host EXCEPT !.flushed = mem.run.covers] /\ mem' = [mem EXCEPT !.run = Idle]
  /\ UNCHANGED <<disk, may, log, durable, proven, owner, phase, writes, crashes>>

Superblock ==
  /\ phase = "serving" /\ proven' = durable
  /\ UNCHANGED <<disk, may, log, durable, mem, host, owner, phase, writes, crashes>>

Delete ==
  /\ Serving /\ MaxDelete > 0 /\ mem.busy = {} /\ owner' = "deleting"
  /\ log' = IF durable < Len(log) /\ ~FSeal THEN [log EXCEPT ![Len(log)].deletes = TRUE]
            ELSE Append(log, [Empty EXCEPT !.deletes = TRUE])
  /\ UNCHANGED <<disk, may, durable, proven, mem, host, phase, writes, crashes>>

Reuse ==
  /\ phase = "serving" /\ owner = "deleting" /\ durable = Len(log) /\ owner' = "other"
  /\ disk' = [b \in Blocks |-> Foreign] /\ may' = [b \in Blocks |-> {Foreign}]
  /\ UNCHANGED <<log, durable, proven, mem, host, phase, writes, crashes>>

\* The record in flight may survive. The open's flush makes the death of the process one of these cases.
PowerCut ==
  /\ crashes < MaxCrash /\ crashes' = crashes + 1 /\ phase' = "opening"
  /\ disk' \in {d \in [Blocks -> Foreign..MaxWrites] : \A b \in Blocks : d[b] \in may[b]}
  /\ may' = [b \in Blocks |-> {disk'[b]}]
  /\ durable' \in {n \in {durable, durable + 1} : n <= Len(log)} /\ log' = SubSeq(log, 1, durable')
  /\ owner' = IF \E i \in 1..durable' : log[i].deletes THEN owner ELSE "volume"
  /\ mem' = Fresh(UNION {log[i].maps : i \in 1..durable'})
  /\ UNCHANGED <<proven, host, writes>>

ToRedo == IF FRedo /\ durable > (IF FProven THEN proven ELSE 0)
          THEN {b \in Blocks : log[durable].data[b] \notin {0, disk[b]}} ELSE {}

Redo(b) ==
  /\ phase = "opening" /\ b \in ToRedo
  /\ disk' = [disk EXCEPT ![b] = log[durable].data[b]] /\ may' = [may EXCEPT ![b] = {disk'[b]}]
  /\ UNCHANGED <<log, durable, proven, mem, host, owner, phase, writes, crashes>>

Opened ==
  /\ phase = "opening" /\ ToRedo = {} /\ phase' = "serving" /\ proven' = durable
  /\ host' = [host EXCEPT !.answered = [b \in Blocks |-> Read(b)]]
  /\ UNCHANGED <<disk, may, log, durable, mem, owner, writes, crashes>>

Next == \/ \E b \in Blocks : Write(b) \/ Answer(b) \/ Redo(b)
        \/ StartWithData \/ StartWithFlush \/ AppendMap \/ Commit \/ EndRun
        \/ Superblock \/ Delete \/ Reuse \/ PowerCut \/ Opened
Spec == Init /\ [][Next]_vars

\* No flushed write is lost, and no block shows the data of another volume.
ReadOK == Serving => \A b \in Blocks : Read(b) >= host.flushed[b]
\* An open never overwrites a place that has been reused.
ReuseOK == owner = "other" => \A b \in Blocks : disk[b] = Foreign

Symm == Permutations(Blocks)
=============================================================================
