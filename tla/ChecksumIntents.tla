--------------------------- MODULE ChecksumIntents ---------------------------
(****************************************************************************)
(* Durable checksums for one mapped block of one store: rules J5 and J6 of  *)
(* docs/internals/replication-integrity.md, together with J1 and J3.        *)
(* CrashIntegrity has the vote on the blocks that stay doubtful.            *)
(*                                                                          *)
(* Each version of the block is its own checksum. An entry is durable when  *)
(* it is appended, and a crash and the following open are one step.         *)
(****************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
  MaxWrites, MaxCrash,
  FIntent,   \* J5: an overwrite waits for its intent
  FOld,      \* J5: the intent has the old checksum too
  FWait,     \* J5: a checkpoint waits for the writes whose intents it frees
  FNumber,   \* J6: a change closes only the intents that precede it
  FClose     \* J6: it does close those

VARIABLES
  data,      \* the versions that a power cut may leave; the highest is current
  blocks,    \* the same for the checksum block, as [sum, next]
  journal,
  sum,       \* the checksum in memory
  log,       \* the changes that are not journaled yet
  next,      \* the number of the next change
  covered,   \* the data of all lower changes is durable
  writing,   \* the version that is in flight, or 0
  stage, tail,  \* the checkpoint, and the number of entries that it frees
  floor,     \* the newest version whose checksum has been journaled
  writes, crashes

vars == <<data, blocks, journal, sum, log, next, covered, writing, stage, tail, floor, writes, crashes>>

Max(S) == CHOOSE x \in S : \A y \in S : y <= x
Entries(kind) == {e \in {journal[i] : i \in DOMAIN journal} : e.kind = kind}
Change(v) == [kind |-> "change", number |-> next, sums |-> {v}]

IsClosed(i) ==
  FClose /\ \E j \in i + 1 .. Len(journal) :
    journal[j].kind = "change" /\ (FNumber => journal[j].number >= journal[i].number)
Intended == UNION {journal[i].sums : i \in {k \in DOMAIN journal : journal[k].kind = "intent" /\ ~IsClosed(k)}}

Replayed(block) ==
  LET newer == {e \in Entries("change") : e.number >= block.next}
  IN IF newer = {} THEN block.sum ELSE Max((CHOOSE e \in newer : \A f \in newer : f.number <= e.number).sums)

Init ==
  /\ data = {0} /\ blocks = {[sum |-> 0, next |-> 0]} /\ journal = <<>> /\ sum = 0 /\ log = <<>>
  /\ next = 0 /\ covered = 0 /\ writing = 0 /\ stage = "idle" /\ tail = 0 /\ floor = 0 /\ writes = 0 /\ crashes = 0

BeginWrite ==
  /\ writing = 0 /\ writes < MaxWrites
  /\ writes' = writes + 1 /\ writing' = writes'
  /\ LET intent == [kind |-> "intent", number |-> next, sums |-> {writes'} \cup (IF FOld THEN {sum} ELSE {})]
     IN journal' = IF FIntent THEN Append(journal, intent) ELSE journal
  /\ UNCHANGED <<data, blocks, sum, log, next, covered, stage, tail, floor, crashes>>

EndWrite ==
  /\ writing # 0 /\ writing' = 0
  /\ data' = data \cup {writing} /\ sum' = writing /\ log' = Append(log, Change(writing)) /\ next' = next + 1
  /\ UNCHANGED <<blocks, journal, covered, stage, tail, floor, writes, crashes>>

Flush ==
  /\ data' = {Max(data)} /\ covered' = next
  /\ blocks' = {b \in blocks : \A c \in blocks : c.next <= b.next}
  /\ stage' = IF stage = "written" THEN "flushed" ELSE stage
  /\ UNCHANGED <<journal, sum, log, next, writing, tail, floor, writes, crashes>>

JournalChange ==
  /\ log # <<>> /\ Head(log).number < covered
  /\ journal' = Append(journal, Head(log)) /\ log' = Tail(log) /\ floor' = Max(Head(log).sums)
  /\ UNCHANGED <<data, blocks, sum, next, covered, writing, stage, tail, writes, crashes>>

StartCheckpoint ==
  /\ stage = "idle" /\ stage' = "started" /\ tail' = Len(journal)
  /\ UNCHANGED <<data, blocks, journal, sum, log, next, covered, writing, floor, writes, crashes>>

\* An eviction or a checkpoint writes the checksum block.
WriteBlock ==
  /\ blocks' = blocks \cup {[sum |-> sum, next |-> next]}
  /\ LET waits == FWait /\ writing # 0 /\ \E i \in 1 .. tail : writing \in journal[i].sums
     IN stage' = IF stage = "started" /\ ~waits THEN "written" ELSE stage
  /\ UNCHANGED <<data, journal, sum, log, next, covered, writing, tail, floor, writes, crashes>>

Commit ==
  /\ stage = "flushed" /\ stage' = "idle" /\ tail' = 0
  /\ journal' = SubSeq(journal, tail + 1, Len(journal))
  /\ UNCHANGED <<data, blocks, sum, log, next, covered, writing, floor, writes, crashes>>

Crash ==
  /\ crashes < MaxCrash /\ crashes' = crashes + 1
  /\ \E v \in data \cup ({writing} \ {0}), block \in blocks :
       /\ data' = {v} /\ blocks' = {block}
       /\ sum' = IF v \in Intended THEN v ELSE Replayed(block)
       /\ log' = IF v \in Intended THEN <<Change(v)>> ELSE <<>>
  /\ next' = next + 1 /\ covered' = next' /\ writing' = 0 /\ stage' = "idle" /\ tail' = 0
  /\ UNCHANGED <<journal, floor, writes>>

Next == BeginWrite \/ EndWrite \/ Flush \/ JournalChange \/ StartCheckpoint \/ WriteBlock \/ Commit \/ Crash
Spec == Init /\ [][Next]_vars

\* The block is never doubtful.
Proven == sum = Max(data)
\* A disk that loses a write whose checksum is journaled is noticed.
NoOldData == \A v \in Intended : v >= floor
=============================================================================
