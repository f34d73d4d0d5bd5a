-------------------------- MODULE ResilverRecovery --------------------------
(****************************************************************************)
(* Several blocks and regions on R stores, and how an out-of-sync store     *)
(* rejoins: which blocks it is assumed to lack, how they are copied while   *)
(* the host writes and discards, and what happens if the target, its        *)
(* sources or the client fail meanwhile.                                    *)
(*                                                                          *)
(* What it shows.  A member that may be read holds the last acknowledged    *)
(* write of every block (ReadOK).  Whatever subset of its volatile cache a  *)
(* member loses, every block keeps a legal value: nothing flushed is lost   *)
(* (DurOK).  A region that no member has marked is equal and durable on all *)
(* (ConvOK).  An attach finds only legal values (NoBad).  When faults stop, *)
(* every store comes back into the in-sync set (Heals).                     *)
(*                                                                          *)
(* Abstractions. Membership changes and epochs are atomic. A reconcile is   *)
(* one atomic and durable step. A command either takes effect and is        *)
(* answered at once, or is lost with its session; ReplicatedShard models    *)
(* the states in between. A write is in flight to each store separately.    *)
(* For each block, a crash keeps any value written since the last flush. A  *)
(* disk is lost only while another member is complete. A value is the       *)
(* number of its write, and a write in g.z is a discard. A block that was   *)
(* never written on a store is absent. Absent and discarded blocks read     *)
(* the same.                                                                *)
(*                                                                          *)
(* The code reconciles and compares only the recent or changed blocks of a  *)
(* marked region. CrashIntegrity shows that the others are equal, so        *)
(* SkipEqual covers them.                                                   *)
(*                                                                          *)
(* A store in Gateways holds an S3 slice. One snapshot is backed up while   *)
(* that store is out of sync, and the slice may jump to it at any moment.   *)
(* Writes with higher numbers belong to the generation after the snapshot.  *)
(*                                                                          *)
(* With Switchovers, a client may release the volume and report a resume    *)
(* point (rule S11). The point is any set of blocks, which covers every     *)
(* order of them. An incarnation stands for the open ID. The code also      *)
(* drops the point if the membership changes or a member restarts. The      *)
(* model keeps it, and has no snapshots for it to lie in.                   *)
(*                                                                          *)
(*   here                         code                                      *)
(*   StartRs, rs.ph               client/volume/src/core/repair/resilver.rs        *)
(*                                start_resilver, ResilverPhase             *)
(*   AskMarks, AskPresence, Plan  on_resilver_marks, on_presence, plan,     *)
(*                                planned                                   *)
(*   CopyRead, CopyLand           repair.rs on_copy_read, on_copy_written   *)
(*   Digest, SkipEqual            compare.rs on_digests                     *)
(*   FlushT, Inherit, Complete,   copy_more, add_marks, on_target_answered, *)
(*   Join, DropRs                 join, abort_resilver                      *)
(*   StartWrite, Land, AckWrite   host_io.rs, host_io/write.rs              *)
(*   Reopen, Exclude, Stable      replicas/sessions.rs, membership.rs,      *)
(*                                write_intent.rs                           *)
(*   LandLate, CopyLate, JoinLate a dead client's pending commands          *)
(*   Jump                         server/store/src/core/offload.rs                 *)
(*   Release, Current, Resumed    resume_point.rs report_resume_point,      *)
(*                                current_resume_point, resume_from         *)
(*   dirty, wit, pf               Missed::todo, is_known, planned_for       *)
(*   bits                         Missed::is_from_bits                      *)
(*   unf, sus                     ReplicaFlushes, Replica::suspect          *)
(****************************************************************************)
EXTENDS Integers, FiniteSets, TLC

CONSTANTS
  Stores, Blocks,
  Newcomers,     \* joining replicas; when one is in sync, another store may leave
  Gateways,      \* stores with an S3 slice
  RegionOf,      \* region of each block: "own" (one each) or "one" (all in one)
  Written,       \* blocks that hold data at the start; the others are absent
  MaxWrites,
  Discards,      \* whether writes may be discards
  ByBlock,       \* a write may replace the reconciliation, and a crash may make equal blocks dirty
  Switchovers,   \* a client may release the volume to the next one
  MaxCrash,      \* store crashes
  MaxBreak,      \* connection losses
  MaxLoss,       \* disks swapped
  MaxAttach,     \* clients, one after the other
  FLock,         \* a copy excludes writes to its block
  FOwn,          \* the target's own marks count
  FInherit,      \* the target takes over its sources' marks
  FFlush,        \* the target is flushed before it joins
  FLost,         \* unflushed writes that an out-of-sync store has lost become dirty again
  FRecompare,    \* a target that was planned from marks is planned again when it has lost its cache
  FBlank,        \* a blank target is planned from the blocks that the sources hold
  FOwnPresence,  \* the blocks that a blank target holds count too
  FInflight,     \* writes in flight when a resilver starts go to the target
  FSticky,       \* marks are kept while a member is out
  FWhole,        \* data copied to a joining replica is flushed before the replica is recorded as complete
  FZeroMark,     \* a blank store marks zeroed blocks even though nothing changes
  FS3Zero,       \* an S3 slice records a discard even where it reads zeroes
  FPointOpenId,  \* a resume point ends when its target restarts
  FPointLowered, \* the blocks that the target has missed are taken out of a resume point
  FInc           \* a member that lost unflushed writes is suspect

VARIABLES
  d,     \* store [v, pd, mark, inc, blank]: v and pd per block
  se,    \* stores with a session of the current client
  cl,    \* the client
  w,     \* the write in flight on each block
  cp,    \* the copy in flight on each block
  rs,    \* the resilver
  g      \* ghosts and budgets

vars == <<d, se, cl, w, cp, rs, g>>

Absent == -1
Undecided == -2   \* the current value of a block that is not reconciled
NoW    == [n |-> -9, done |-> {}]
NoRs   == [t |-> "none", ph |-> "none", wait |-> {}, inh |-> {}, own |-> {}, dg |-> <<>>]
NoPoint == [t |-> "none", inc |-> 0, blank |-> FALSE, ok |-> {}]
Region(b) == IF RegionOf = "one" THEN "r" ELSE b
Regions   == {Region(b) : b \in Blocks}
Of(rr)    == {b \in Blocks : Region(b) \in rr}

NoClient == [up |-> FALSE, isr |-> {}, out |-> {}, cur |-> [b \in Blocks |-> 0],
             unf |-> [s \in Stores |-> {}], dirty |-> [s \in Stores |-> {}],
             wit |-> {}, bits |-> {}, pf |-> [s \in Stores |-> 0], inc |-> [s \in Stores |-> 0], sus |-> {},
             point |-> NoPoint, resumed |-> FALSE]

V0(b) == IF b \in Written THEN 0 ELSE Absent
First == Stores \ Newcomers
Blank(inc) == [v |-> [b \in Blocks |-> Absent], pd |-> [b \in Blocks |-> {Absent}],
               mark |-> {}, inc |-> inc, blank |-> TRUE]

InitWith(client, sessions) ==
  /\ d  = [s \in Stores |-> IF s \in Newcomers THEN Blank(1)
                            ELSE [v |-> [b \in Blocks |-> V0(b)], pd |-> [b \in Blocks |-> {V0(b)}],
                             mark |-> {}, inc |-> 1, blank |-> FALSE]]
  /\ se = sessions
  /\ cl = client
  /\ w  = [b \in Blocks |-> NoW]
  /\ cp = [b \in Blocks |-> -9]
  /\ rs = NoRs
  /\ g  = [nw |-> 0, z |-> {}, isr |-> First, left |-> {}, crash |-> 0, brk |-> 0, loss |-> 0, att |-> 1,
           leg |-> [b \in Blocks |-> {V0(b)}], bad |-> "no",
           backup |-> [b \in Blocks |-> Absent], cut |-> -1, jumped |-> {}, point |-> NoPoint]

Init == InitWith([NoClient EXCEPT !.up = TRUE, !.isr = First, !.wit = First,
                    !.cur = [b \in Blocks |-> V0(b)], !.inc = [s \in Stores |-> 1]], First)

-----------------------------------------------------------------------------
Cont(x)  == IF x = Absent \/ x \in g.z THEN -1 ELSE x       \* what a read sees
Target   == IF rs = NoRs THEN {} ELSE {rs.t}
Joining  == IF rs.ph = "joining" THEN {rs.t} ELSE {}     \* metad may already have admitted it
Counts   == cl.isr \cup Joining
WS       == cl.isr \cup Target
Usable   == se \ cl.sus
Seated   == Stores \ g.left
Idle(b)  == w[b] = NoW /\ cp[b] = -9

\* A write arrives at a store. Writing zeroes over zeroes changes nothing and sets no mark, except
\* on a blank store, which then differs from the stores that have data there and have not zeroed it
\* yet.
Store(s, b, n) ==
  IF Cont(n) = -1 /\ Cont(d[s].v[b]) = -1 /\ ~(FS3Zero /\ s \in Gateways)
  THEN IF FZeroMark /\ d[s].blank THEN [d EXCEPT ![s].mark = @ \cup {Region(b)}] ELSE d
  ELSE [d EXCEPT ![s].v[b] = n, ![s].pd[b] = @ \cup {n}, ![s].mark = @ \cup {Region(b)}]

-----------------------------------------------------------------------------
(* The host *)

StartWrite(b, z) ==
  /\ cl.up /\ w[b] = NoW /\ (FLock => cp[b] = -9) /\ g.nw < MaxWrites
  /\ g' = [g EXCEPT !.nw = @ + 1, !.z = IF z THEN @ \cup {g.nw + 1} ELSE @,
                    !.leg[b] = @ \cup {g.nw + 1}]
  /\ w' = [w EXCEPT ![b] = [n |-> g.nw + 1, done |-> {}]]
  /\ cl' = [cl EXCEPT !.dirty = [s \in Stores |-> IF s \in WS THEN @[s] ELSE @[s] \cup {b}]]
  /\ UNCHANGED <<d, se, cp, rs>>

Land(s, b) ==
  /\ cl.up /\ w[b] # NoW /\ s \in (WS \cap Usable) \ w[b].done
  /\ d' = Store(s, b, w[b].n)
  /\ w' = [w EXCEPT ![b].done = @ \cup {s}]
  /\ cl' = [cl EXCEPT !.unf[s] = @ \cup {b}, !.dirty[s] = IF s \in Target THEN @ \ {b} ELSE @]
  /\ UNCHANGED <<se, cp, rs, g>>

AckWrite(b) ==
  /\ cl.up /\ w[b] # NoW /\ WS \subseteq w[b].done
  /\ cl' = [cl EXCEPT !.cur[b] = w[b].n]
  /\ w' = [w EXCEPT ![b] = NoW]
  /\ UNCHANGED <<d, se, cp, rs, g>>

\* One store's flush, which covers the writes that completed on it before.
FlushStore(s) ==
  /\ cl.up /\ s \in WS \cap Usable /\ cl.unf[s] # {} /\ rs.ph # "flushing"
  /\ d' = [d EXCEPT ![s].pd = [b \in Blocks |-> {d[s].v[b]}]]
  /\ cl' = [cl EXCEPT !.unf[s] = {}]
  /\ UNCHANGED <<se, w, cp, rs, g>>

\* An unreachable store does not delay the flush if it has no unflushed writes.
AckFlush ==
  /\ cl.up /\ WS \cap cl.sus = {} /\ \A s \in WS : cl.unf[s] = {}
  /\ \E b \in Blocks : g.leg[b] # {n \in g.leg[b] : n >= cl.cur[b]}
  /\ g' = [g EXCEPT !.leg = [b \in Blocks |-> {n \in g.leg[b] : n >= cl.cur[b]}]]
  /\ UNCHANGED <<d, se, cl, w, cp, rs>>

\* Each store clears its marks independently and in steps, and keeps those of any regions. The client
\* may die between any two steps.
Stable ==
  /\ cl.up /\ rs = NoRs /\ cl.out = {} /\ (FSticky => cl.isr = Seated)
  /\ cl.isr \subseteq Usable /\ \A s \in cl.isr : cl.unf[s] = {}
  /\ \A b \in Blocks : w[b] = NoW /\ cl.cur[b] # Undecided
  /\ \E clean \in SUBSET {s \in cl.isr : d[s].mark # {}} :
       /\ clean # {}
       /\ \E r \in UNION {d[s].mark : s \in clean} :
            d' = [s \in Stores |-> IF s \in clean THEN [d[s] EXCEPT !.mark = @ \ {r}] ELSE d[s]]
  /\ UNCHANGED <<se, cl, w, cp, rs, g>>

-----------------------------------------------------------------------------
(* Faults and sessions *)

\* The session with s has ended, so its replies do not count for operations in progress. If s is a
\* target, its resilver is aborted, unless metad has already been asked to admit it.
WithoutW(s) == [b \in Blocks |-> IF w[b] = NoW THEN NoW ELSE [w[b] EXCEPT !.done = @ \ {s}]]
Dropped(s)  == rs # NoRs /\ (rs.t = s \/ rs.ph = "marks") /\ rs.ph # "joining"
Ends(s)     == IF Dropped(s) THEN {s, rs.t} ELSE {s}
EndSession(s) ==
  /\ se' = se \ Ends(s)
  /\ IF Dropped(s)
     THEN /\ rs' = NoRs /\ cp' = [b \in Blocks |-> -9]
          /\ w' = [b \in Blocks |-> IF w[b] = NoW THEN NoW ELSE [w[b] EXCEPT !.done = @ \ {s, rs.t}]]
          /\ cl' = [cl EXCEPT !.dirty[rs.t] = @ \cup {b \in Blocks : w[b] # NoW /\ (s = rs.t \/ rs.t \notin w[b].done)}]
     ELSE /\ w' = WithoutW(s)
          /\ rs' = IF rs.ph = "presence" /\ s \in rs.wait THEN [rs EXCEPT !.wait = {"again"}] ELSE rs
          /\ UNCHANGED <<cp, cl>>

StoreCrash(s) ==
  /\ g.crash < MaxCrash
  /\ g' = [g EXCEPT !.crash = @ + 1]
  /\ \E f \in [Blocks -> UNION {d[s].pd[b] : b \in Blocks}] :
       /\ \A b \in Blocks : f[b] \in d[s].pd[b]
       /\ d' = [d EXCEPT ![s].v = f, ![s].pd = [b \in Blocks |-> {f[b]}], ![s].inc = @ + 1]
  /\ IF s \in se THEN EndSession(s) ELSE UNCHANGED <<se, cl, w, cp, rs>>

\* The commands in flight to a store whose session ends: writes, and copies to a target.
Unheard(s) == {<<t, b>> \in Ends(s) \X Blocks :
                 \/ w[b] # NoW /\ t \in WS \ w[b].done
                 \/ rs # NoRs /\ rs.t = t /\ cp[b] # -9}
Arrives(t, b) == IF w[b] # NoW /\ t \in WS \ w[b].done THEN Store(t, b, w[b].n) ELSE Store(t, b, cp[b])

\* A last command may or may not have taken effect. At most one per store is enough for the model.
\* It may be the command that completed the target.
ConnBreak(s) ==
  /\ s \in se /\ g.brk < MaxBreak
  /\ g' = [g EXCEPT !.brk = @ + 1]
  /\ \E f \in [Ends(s) -> Blocks \cup {0}], whole \in {FALSE, rs.ph = "completing" /\ rs.t \in Ends(s)} :
       /\ \A t \in Ends(s) : f[t] # 0 => <<t, f[t]>> \in Unheard(s)
       /\ d' = [t \in Stores |->
                  LET left == IF t \in Ends(s) /\ f[t] # 0 THEN Arrives(t, f[t])[t] ELSE d[t] IN
                  IF whole /\ t = rs.t THEN [left EXCEPT !.blank = FALSE] ELSE left]
  /\ EndSession(s)

DiskLoss(s) ==
  /\ g.loss < MaxLoss
  /\ \E q \in g.isr \ {s} : ~d[q].blank /\ (cl.up => q \in cl.isr \ UNION cl.out)
  /\ g' = [g EXCEPT !.loss = @ + 1, !.jumped = @ \ {s}]
  /\ d' = [d EXCEPT ![s] = Blank(d[s].inc + 1)]
  /\ IF s \in se THEN EndSession(s) ELSE UNCHANGED <<se, cl, w, cp, rs>>

\* A suspect or blank member is detected by its incarnation. Writes that completed but were not
\* flushed become dirty again.
Reopen(s) ==
  LET changed == cl.inc[s] # 0 /\ cl.inc[s] # d[s].inc
      lost == IF changed THEN cl.unf[s] ELSE {}
      bad  == s \in Counts /\ (d[s].blank \/ (FInc /\ lost # {}))
  IN /\ cl.up /\ s \in Seated \ se
     /\ se' = se \cup {s}
     /\ cl' = [cl EXCEPT !.inc[s] = d[s].inc, !.unf[s] = IF changed THEN {} ELSE @,
                         !.dirty[s] = IF FLost THEN @ \cup lost ELSE @,
                         !.wit = IF FRecompare /\ changed /\ s \in cl.bits THEN @ \ {s} ELSE @,
                         !.sus = IF bad THEN @ \cup {s} ELSE @]
     /\ UNCHANGED <<d, w, cp, rs, g>>

\* metad is asked to record the membership without these stores. Until it has, acknowledgements need
\* every member, so failures of the other stores do not matter. After such a failure, another
\* removal is requested, and either request may be recorded.
Propose(out) ==
  /\ cl.up /\ Joining = {} /\ out \notin cl.out
  /\ out # {} /\ out \subseteq cl.isr \ Usable /\ (cl.isr \ out) \cap Usable # {}
  /\ cl' = [cl EXCEPT !.out = @ \cup {out}]
  /\ UNCHANGED <<d, se, w, cp, rs, g>>

Exclude(out) ==
  /\ cl.up /\ out \in cl.out
  /\ cl' = [cl EXCEPT !.isr = @ \ out, !.sus = @ \ out, !.out = {},
                      !.dirty = [s \in Stores |-> IF s \notin out THEN @[s]
                                  ELSE @[s] \cup {b \in Blocks : w[b] # NoW /\ s \notin w[b].done}]]
  /\ g' = [g EXCEPT !.isr = cl.isr \ out]
  /\ se' = se \ out
  /\ w' = [b \in Blocks |-> IF w[b] = NoW THEN NoW ELSE [w[b] EXCEPT !.done = @ \ out]]
  /\ UNCHANGED <<d, cp, rs>>

\* The store has been replaced and leaves permanently, so no store keeps marks for it.
Leave(s) ==
  /\ cl.up /\ Joining = {} /\ cl.out = {} /\ s \in First \cap cl.isr /\ g.left = {}
  /\ Newcomers \cap cl.isr \cap Usable # {}
  /\ cl' = [cl EXCEPT !.isr = @ \ {s}, !.sus = @ \ {s}]
  /\ g' = [g EXCEPT !.isr = cl.isr \ {s}, !.left = {s}]
  /\ se' = se \ {s}
  /\ w' = WithoutW(s)
  /\ UNCHANGED <<d, cp, rs>>

\* This also covers the case that every member has lost acknowledged writes: the device fails.
ClientGone ==
  /\ cl.up
  /\ g.att < MaxAttach \/ cl.isr \subseteq cl.sus
  /\ cl' = NoClient /\ se' = {}
  \* its commands in flight may still take effect until the next attach fences it
  /\ UNCHANGED <<d, g, w, cp, rs>>

LandLate(s, b) ==
  /\ ~cl.up /\ w[b] # NoW /\ s \in (g.isr \cup Target) \ w[b].done
  /\ d' = Store(s, b, w[b].n)
  /\ w' = [w EXCEPT ![b].done = @ \cup {s}]
  /\ UNCHANGED <<se, cl, cp, rs, g>>

CopyLate(b) ==
  /\ ~cl.up /\ rs # NoRs /\ cp[b] # -9
  /\ d' = Store(rs.t, b, cp[b])
  /\ cp' = [cp EXCEPT ![b] = -9]
  /\ UNCHANGED <<se, cl, w, rs, g>>

\* metad receives the dead client's request.
JoinLate ==
  /\ ~cl.up /\ rs.ph = "joining"
  /\ g' = [g EXCEPT !.isr = @ \cup {rs.t}]
  /\ rs' = NoRs
  /\ UNCHANGED <<d, se, cl, w, cp>>

\* A client died while it reconciled a marked block. It had already fenced its predecessor.
HalfAttach(src, s, b) ==
  /\ ~cl.up /\ g.att < MaxAttach /\ {src, s} \subseteq g.isr
  /\ ~d[src].blank /\ ~d[s].blank /\ Region(b) \in d[src].mark \cup d[s].mark
  /\ Cont(d[src].v[b]) # Cont(d[s].v[b])
  /\ d' = [d EXCEPT ![s].v[b] = d[src].v[b], ![s].pd[b] = {d[src].v[b]}, ![src].pd[b] = {d[src].v[b]},
                    ![s].mark = @ \cup {Region(b)}]
  /\ g' = [g EXCEPT !.att = @ + 1, !.point = NoPoint]
  /\ w' = [c \in Blocks |-> NoW] /\ cp' = [c \in Blocks |-> -9] /\ rs' = NoRs
  /\ UNCHANGED <<se, cl>>

\* Members that do not answer are removed; marked regions are made equal from one source, durably.
\* The blocks in `early` are left to a write.
AttachExcept(m, src, early) ==
  LET marked == Of(UNION {d[s].mark : s \in m})
      x(b)   == d[src].v[b]
      legal  == \A b \in Blocks : \A s \in m :
                  Cont(IF b \in marked THEN x(b) ELSE d[s].v[b]) \in {Cont(n) : n \in g.leg[b]}
      differ(s) == {b \in marked \ early : Cont(d[s].v[b]) # Cont(x(b))}
  IN /\ ~cl.up /\ g.att < MaxAttach + 1 /\ m \subseteq g.isr /\ src \in m
     /\ \A s \in m : ~d[s].blank
     /\ d' = [s \in Stores |-> IF s \notin m THEN d[s]
               ELSE [d[s] EXCEPT !.v = [b \in Blocks |-> IF b \in differ(s) THEN x(b) ELSE @[b]],
                                 !.pd = [b \in Blocks |-> IF b \in early THEN @[b]
                                                          ELSE {IF b \in differ(s) THEN x(b) ELSE d[s].v[b]}],
                                 !.mark = @ \cup {Region(b) : b \in {y \in differ(s) :
                                             ~(Cont(x(y)) = -1 /\ Cont(d[s].v[y]) = -1)}}]]
     /\ cl' = [NoClient EXCEPT !.up = TRUE, !.isr = m, !.wit = m, !.point = g.point,
                 !.cur = [b \in Blocks |-> IF b \in early THEN Undecided ELSE x(b)],
                 !.inc = [s \in Stores |-> IF s \in m THEN d[s].inc ELSE 0]]
     /\ se' = m
     /\ g' = [g EXCEPT !.isr = m, !.att = @ + 1, !.bad = IF legal THEN @ ELSE "illegal value at attach",
                       !.point = NoPoint,
                       !.leg = [b \in Blocks |-> IF b \in early THEN @[b] ELSE {x(b)}]]
     /\ w' = [b \in Blocks |-> NoW] /\ cp' = [b \in Blocks |-> -9] /\ rs' = NoRs

Attach(m, src) == \E early \in IF ByBlock THEN SUBSET Blocks ELSE {{}} : AttachExcept(m, src, early)

-----------------------------------------------------------------------------
(* The resilver *)

Healthy == cl.up /\ cl.isr \subseteq Usable /\ cl.out = {}

StartRs(t) ==
  /\ Healthy /\ rs = NoRs /\ t \in se \ cl.isr
  /\ \A b \in Blocks : cl.cur[b] = Undecided => w[b] # NoW
  /\ rs' = [NoRs EXCEPT !.t = t, !.ph = "marks", !.wait = cl.isr \cup {t}]
  /\ w' = IF FInflight THEN w
          ELSE [b \in Blocks |-> IF w[b] = NoW THEN NoW ELSE [w[b] EXCEPT !.done = @ \cup {t}]]
  /\ UNCHANGED <<d, se, cl, cp, g>>

AskMarks(s) ==
  /\ cl.up /\ rs.ph = "marks" /\ s \in rs.wait \cap se
  /\ rs' = IF s = rs.t THEN [rs EXCEPT !.wait = @ \ {s}, !.own = d[s].mark]
           ELSE [rs EXCEPT !.wait = @ \ {s}, !.inh = @ \cup d[s].mark]
  /\ UNCHANGED <<d, se, cl, w, cp, g>>

\* Writes that the target has taken meanwhile need no copy.
Planned(dirty) == {b \in dirty : w[b] = NoW \/ rs.t \notin w[b].done}

\* The blocks that the previous holder has left correct on an open store.
Resumed(t) ==
  IF cl.point.t = t /\ cl.point.blank = d[t].blank /\ (FPointOpenId => cl.point.inc = cl.inc[t])
  THEN cl.point.ok ELSE {}

Plan ==
  LET t == rs.t IN
  /\ cl.up /\ rs.ph = "marks" /\ rs.wait \cap (cl.isr \cup {t}) = {}
  /\ IF FBlank /\ d[t].blank /\ cl.pf[t] # d[t].inc
     THEN rs' = [rs EXCEPT !.ph = "presence", !.wait = {"again"}] /\ UNCHANGED cl
     ELSE /\ rs' = [rs EXCEPT !.ph = "copying"]
          /\ LET marks == Of(rs.inh \cup IF FOwn THEN rs.own ELSE {})
                 all   == cl.dirty[t] \cup IF t \in cl.wit THEN {} ELSE marks \ Resumed(t)
             IN cl' = [cl EXCEPT !.dirty[t] = Planned(all), !.wit = @ \cup {t},
                                 !.bits = @ \cup ({t} \ cl.wit),
                                 !.resumed = t \notin cl.wit /\ marks \ all # {}]
  /\ UNCHANGED <<d, se, w, cp, g>>

AskPresenceOf(src) ==
  /\ cl.up /\ rs.ph = "presence" /\ rs.wait = {"again"} /\ src \in cl.isr \cap Usable
  /\ rs' = [rs EXCEPT !.wait = {src, rs.t}]
  /\ UNCHANGED <<d, se, cl, w, cp, g>>

AskPresence(s) ==
  /\ cl.up /\ rs.ph = "presence" /\ s \in rs.wait \cap se
  /\ rs' = [rs EXCEPT !.wait = @ \ {s}]
  /\ cl' = IF s = rs.t /\ ~FOwnPresence THEN cl
           ELSE [cl EXCEPT !.dirty[rs.t] = @ \cup {b \in Blocks \ Resumed(rs.t) : d[s].v[b] # Absent}]
  /\ UNCHANGED <<d, se, w, cp, g>>

PlanBlank ==
  /\ cl.up /\ rs.ph = "presence" /\ rs.wait = {}
  /\ rs' = [rs EXCEPT !.ph = "copying"]
  /\ cl' = [cl EXCEPT !.dirty[rs.t] = Planned(@), !.wit = @ \cup {rs.t}, !.pf[rs.t] = d[rs.t].inc]
  /\ UNCHANGED <<d, se, w, cp, g>>

\* Rule P3: a block is copied again because its checksum may be lost.
Doubt(b) ==
  /\ ByBlock /\ g.crash > 0 /\ cl.up /\ rs.ph = "copying" /\ b \notin cl.dirty[rs.t]
  /\ cl' = [cl EXCEPT !.dirty[rs.t] = @ \cup {b}]
  /\ UNCHANGED <<d, se, w, cp, rs, g>>

CopyRead(b, src) ==
  /\ cl.up /\ rs.ph = "copying" /\ b \in cl.dirty[rs.t] /\ cp[b] = -9
  /\ FLock => w[b] = NoW
  /\ src \in cl.isr \cap Usable
  /\ cp' = [cp EXCEPT ![b] = d[src].v[b]]
  /\ UNCHANGED <<d, se, cl, w, rs, g>>

CopyLand(b) ==
  /\ cl.up /\ cp[b] # -9 /\ rs.t \in Usable
  /\ d' = Store(rs.t, b, cp[b])
  /\ cp' = [cp EXCEPT ![b] = -9]
  /\ cl' = [cl EXCEPT !.dirty[rs.t] = @ \ {b}, !.unf[rs.t] = @ \cup {b}]
  /\ UNCHANGED <<se, w, rs, g>>

\* The target and a source compute their digests at different times, in either order and without a
\* lock. A block that is absent on both is skipped in the same way.
Comparable(b, s) ==
  /\ cl.up /\ rs.ph = "copying" /\ b \in cl.dirty[rs.t] /\ cp[b] = -9 /\ s \in WS \cap Usable
  /\ rs.t \notin Gateways /\ (rs.t \in cl.bits \/ d[rs.t].blank)

Digest(b, s) ==
  /\ Comparable(b, s)
  /\ rs' = [rs EXCEPT !.dg = <<b, s = rs.t, Cont(d[s].v[b])>>]
  /\ UNCHANGED <<d, se, cl, w, cp, g>>

SkipEqual(b, s) ==
  /\ Comparable(b, s) /\ rs.dg = <<b, s # rs.t, Cont(d[s].v[b])>>
  /\ cl' = [cl EXCEPT !.dirty[rs.t] = @ \ {b}]
  /\ rs' = [rs EXCEPT !.dg = <<>>]
  /\ UNCHANGED <<d, se, w, cp, g>>

Copied == cl.dirty[rs.t] = {} /\ \A b \in Blocks : cp[b] = -9

\* Copied data counts as durable on the target, so no mark reports it to the next client.
WholeEarly ==
  /\ ~FWhole /\ cl.up /\ rs.ph = "copying" /\ Copied /\ rs.t \in Usable /\ d[rs.t].blank
  /\ d' = [d EXCEPT ![rs.t].blank = FALSE, ![rs.t].mark = {Region(b) : b \in {c \in Blocks : w[c] # NoW}}]
  /\ UNCHANGED <<se, cl, w, cp, rs, g>>

FlushT ==
  /\ cl.up /\ rs.ph = "copying" /\ Copied /\ rs.t \in Usable
  /\ IF FFlush THEN /\ d' = [d EXCEPT ![rs.t].pd = [b \in Blocks |-> {d[rs.t].v[b]}]]
                    /\ cl' = [cl EXCEPT !.unf[rs.t] = {}]
     ELSE UNCHANGED <<d, cl>>
  /\ rs' = [rs EXCEPT !.ph = "inheriting", !.dg = <<>>]
  /\ UNCHANGED <<se, w, cp, g>>

Inherit ==
  /\ cl.up /\ rs.ph = "inheriting" /\ rs.t \in Usable
  /\ rs' = [rs EXCEPT !.ph = "completing"]
  /\ d' = IF FInherit THEN [d EXCEPT ![rs.t].mark = @ \cup rs.inh] ELSE d
  /\ UNCHANGED <<se, cl, w, cp, g>>

\* While a member is being removed metad is not asked; the target is flushed again afterwards.
Complete ==
  /\ cl.up /\ rs.ph = "completing" /\ rs.t \in Usable
  /\ d' = [d EXCEPT ![rs.t].blank = FALSE]
  /\ rs' = [rs EXCEPT !.ph = IF cl.out = {} THEN "joining" ELSE "copying"]
  /\ UNCHANGED <<se, cl, w, cp, g>>

Join ==
  /\ cl.up /\ rs.ph = "joining"
  /\ cl' = [cl EXCEPT !.isr = @ \cup {rs.t}, !.pf[rs.t] = 0, !.wit = @ \cup {rs.t}, !.bits = @ \ {rs.t}]
  /\ g' = [g EXCEPT !.isr = cl.isr \cup {rs.t}]
  /\ rs' = NoRs
  /\ UNCHANGED <<d, se, w, cp>>

-----------------------------------------------------------------------------
(* Switchovers *)

\* The point of the running resilver, or else the inherited one. It still includes the dirty blocks.
Current ==
  IF rs = NoRs \/ rs.t \in Gateways THEN cl.point
  ELSE LET t == rs.t
           planned == t \in cl.wit /\ (d[t].blank => cl.pf[t] = d[t].inc)
       IN [t |-> t, inc |-> cl.inc[t], blank |-> d[t].blank, ok |-> IF planned THEN Blocks ELSE Resumed(t)]

\* The members are flushed, but the target is not. Copies in flight may still take effect.
Release ==
  /\ Switchovers /\ Healthy /\ Joining = {} /\ g.att < MaxAttach
  /\ \A b \in Blocks : w[b] = NoW /\ cl.cur[b] # Undecided
  /\ \A s \in cl.isr : cl.unf[s] = {}
  /\ Current.t \in Seated \ cl.isr
  /\ \E ok \in SUBSET (Current.ok \ IF FPointLowered THEN cl.dirty[Current.t] ELSE {}) :
       g' = [g EXCEPT !.point = IF ok = {} THEN NoPoint ELSE [Current EXCEPT !.ok = ok],
                      !.leg = [b \in Blocks |-> {n \in @[b] : n >= cl.cur[b]}]]
  /\ cl' = NoClient /\ se' = {}
  /\ UNCHANGED <<d, w, cp, rs>>

-----------------------------------------------------------------------------
(* S3 slices *)

\* A snapshot is complete and durable on all members, and is backed up. `cut` is its last write.
Backup ==
  /\ Gateways # {} /\ g.cut = -1 /\ Gateways \cap Counts = {}
  /\ Healthy /\ rs = NoRs /\ \A b \in Blocks : w[b] = NoW
  /\ \A s \in cl.isr : cl.unf[s] = {}
  /\ g' = [g EXCEPT !.backup = cl.cur, !.cut = g.nw]
  /\ UNCHANGED <<d, se, cl, w, cp, rs>>

\* The backup replaces all that the slice held up to the snapshot. Later writes, the marks and `blank` stay.
Jump(t) ==
  LET new(b, x) == IF x <= g.cut THEN g.backup[b] ELSE x IN
  /\ t \in Gateways \ (g.jumped \cup g.isr) /\ g.cut # -1
  /\ g' = [g EXCEPT !.jumped = @ \cup {t}]
  /\ d' = [d EXCEPT ![t].v = [b \in Blocks |-> new(b, @[b])], ![t].pd = [b \in Blocks |-> {new(b, x) : x \in @[b]}]]
  /\ IF t \in se THEN EndSession(t) ELSE UNCHANGED <<se, cl, w, cp, rs>>

\* A block that neither side wrote after the offloaded snapshot needs no copy.
SkipOffloaded(b, src) ==
  /\ cl.up /\ rs.ph = "copying" /\ rs.t \in g.jumped \cap Usable /\ b \in cl.dirty[rs.t] /\ Idle(b)
  /\ src \in cl.isr \cap Usable /\ d[src].v[b] <= g.cut /\ d[rs.t].v[b] <= g.cut
  /\ cl' = [cl EXCEPT !.dirty[rs.t] = @ \ {b}]
  /\ UNCHANGED <<d, se, w, cp, rs, g>>

S3 == Backup \/ \E s \in Stores : Jump(s) \/ \E b \in Blocks : SkipOffloaded(b, s)

-----------------------------------------------------------------------------
Work ==
  \/ \E b \in Blocks : AckWrite(b) \/ Doubt(b) \/ CopyLand(b) \/ \E s \in Stores : Land(s, b) \/ CopyRead(b, s)
  \/ \E b \in Blocks, s \in Stores : Digest(b, s) \/ SkipEqual(b, s)
  \/ \E s \in Stores : FlushStore(s) \/ Reopen(s) \/ StartRs(s) \/ AskMarks(s) \/ Leave(s)
                       \/ AskPresenceOf(s) \/ AskPresence(s)
  \/ (\E out \in SUBSET Stores : Propose(out) \/ Exclude(out)) \/ AckFlush \/ WholeEarly \/ Plan \/ PlanBlank \/ FlushT \/ Inherit \/ Complete \/ Join
  \/ (cl.up /\ cl.isr \subseteq cl.sus /\ ClientGone)
  \/ \E m \in SUBSET Stores, src \in Stores : Attach(m, src)
Host   == Stable \/ Release \/ \E b \in Blocks, z \in BOOLEAN : (z => Discards) /\ StartWrite(b, z)
After  == JoinLate \/ \E b \in Blocks : CopyLate(b) \/ \E s \in Stores : LandLate(s, b) \/ \E src \in Stores : HalfAttach(src, s, b)
Faults == ClientGone \/ After \/ \E s \in Stores : StoreCrash(s) \/ ConnBreak(s) \/ DiskLoss(s)

Next == Work \/ Host \/ Faults \/ S3
Spec == Init /\ [][Next]_vars

Fair ==
  /\ \A b \in Blocks : WF_vars(AckWrite(b)) /\ WF_vars(CopyLand(b))
       /\ \A s \in Stores : WF_vars(Land(s, b)) /\ WF_vars(CopyRead(b, s))
  /\ \A s \in Stores : WF_vars(Reopen(s)) /\ WF_vars(StartRs(s))
       /\ WF_vars(AskMarks(s)) /\ WF_vars(AskPresenceOf(s)) /\ WF_vars(AskPresence(s))
  /\ WF_vars(\E out \in SUBSET Stores : Propose(out)) /\ WF_vars(\E out \in SUBSET Stores : Exclude(out))
  /\ WF_vars(Plan) /\ WF_vars(PlanBlank) /\ WF_vars(FlushT) /\ WF_vars(Inherit) /\ WF_vars(Complete)
  /\ WF_vars(Join) /\ WF_vars(\E m \in SUBSET Stores, src \in Stores : Attach(m, src))
  /\ WF_vars(cl.up /\ cl.isr \subseteq cl.sus /\ ClientGone)
FairSpec == Spec /\ Fair

-----------------------------------------------------------------------------
(* Properties *)

NoBad  == g.bad = "no"
ReadOK == cl.up => \A s \in cl.isr \cap Usable, b \in Blocks :
            w[b] = NoW /\ cl.cur[b] # Undecided => Cont(d[s].v[b]) = Cont(cl.cur[b])
DurOK  == \A s \in g.isr, b \in Blocks :
            d[s].blank \/ \A x \in d[s].pd[b] : Cont(x) \in {Cont(n) : n \in g.leg[b]}
ConvOK == \A r \in Regions :
            (\A s \in g.isr : r \notin d[s].mark /\ ~d[s].blank) =>
              \A s, t \in g.isr, b \in Of({r}) :
                \A x \in d[s].pd[b] : Cont(x) = Cont(d[t].v[b])

Heals == <>[](cl.up /\ cl.isr = Seated /\ rs = NoRs)

\* Reachability checks: TLC must find these violated.
NeverRejoined == ~(g.nw > 0 /\ g.crash > 0 /\ g.att > 1 /\ cl.up /\ cl.isr = Stores /\ cl.cur # [b \in Blocks |-> V0(b)])
NeverWhole    == ~(g.loss > 0 /\ cl.up /\ cl.isr = Stores /\ \A s \in Stores : ~d[s].blank)
NeverMoved    == ~(g.left # {} /\ g.att > 1 /\ cl.up /\ cl.isr \cap Newcomers # {})
NeverJumpedIn == ~(g.jumped \cap g.isr # {} /\ g.cut > 0)
NeverResumed  == ~(cl.up /\ cl.resumed /\ cl.isr = Stores)
Symm == Permutations(Stores)
=============================================================================
