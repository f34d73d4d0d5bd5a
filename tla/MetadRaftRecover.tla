--------------------------- MODULE MetadRaftRecover ---------------------------
(***************************************************************************)
(* The membership of metad: members that lose their directories, move,     *)
(* join and leave, and new histories that start from one survivor or from  *)
(* a metadata backup (an image) in a bucket.                               *)
(*                                                                         *)
(* What it shows. The leader of a history has every entry that was         *)
(* acknowledged in it, whatever happened to directories (Committed). No    *)
(* directory has entries of two histories, and a store that has served a   *)
(* newer history never serves the previous one again (OneHistory). A       *)
(* survivor starts a history without an acknowledged entry only if no      *)
(* majority could have continued (SomebodyHasIt). A new history never      *)
(* serves a volume at an outdated size (NotTruncated), and never deletes a *)
(* volume that the operator has taken out of the trash (NotDestroyed).     *)
(*                                                                         *)
(* Abstractions. Consensus is assumed: an entry is committed when a        *)
(* majority of each set of voters has it, and any member that a majority   *)
(* considers current can lead. The model is about the identity of members. *)
(* An entry records the voters, the members' addresses and their desired   *)
(* state. It also has the record of one volume. A restarted trash          *)
(* retention is assumed to last until the operator has acted on it. There  *)
(* are no timers: an empty member may be admitted at once or much later,   *)
(* even by a leader that does not yet know that it was replaced.           *)
(* Directories are not copied.                                             *)
(*                                                                         *)
(*   here                       code, in control/node/src                  *)
(*   Adopt, Teach, Redirect,    members/mod.rs     Members::poll, Step     *)
(*   Change, Settle, Forget                                                *)
(*   Wanted, NewestLife, Over,  members/view.rs    MembershipView          *)
(*   CanGoOn                                                               *)
(*   Answers                    server/rpc.rs      Peer::raft_of           *)
(*   Recover                    server/recover.rs                          *)
(*   Ship, Restore              server/metadata_backup.rs,                 *)
(*                              server/restore.rs                          *)
(*   NextNumber                 raft/history.rs    History::next_lineage   *)
(*   Verify, Restored           control/state/src/apply/metad_restore      *)
(*   Expire                     control/leader/src/trash_expiry.rs         *)
(*   Serve                      epochs: their upper bits are the lineage   *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
  Members,       \* 1..n
  First,         \* the members that bootstrap the cluster and are in the configuration files
  Movable,       \* the members that have a second machine
  Begins,        \* "apart": 1 and 2 have each been recovered alone; "moved": they have moved, and 3 does not know
  Seats, Skip,   \* how lineage numbers are allocated
  MaxLog,        \* entries of a history
  MaxHist, MaxLose, MaxBack, MaxMove, MaxDown, MaxWish, MaxImage,
  MaxCommand,    \* commands of the operator about the volume; 0 leaves the volume out
  FSize,         \* verification takes the size from the slices
  FTrash,        \* a new history restarts the trash retention
  FLife,         \* a member that has lost its directory returns as a new incarnation
  FLearn,        \* a joining member votes once it has the entries that existed when it joined
  FLineage,      \* messages between members name the lineage
  FSeat,         \* no two members start a lineage with the same number
  FSkip,         \* a restore skips numbers that the bucket may not know of
  FMajority,     \* no member is recovered alone while a majority can continue
  FMoved,        \* ... wherever its members are now
  FFence         \* stores refuse lineages before the newest that they know

VARIABLES
  dir,    \* each machine's disk: an incarnation (life), a history, and the number of its entries
  away,   \* directories that were removed from a machine, and may be restored
  up,     \* machines that answer
  hist,   \* all histories: number, log, leader, and deposed leaders that do not know it yet
  img,    \* the newest image in the bucket
  sto,    \* a store: the history that it serves, its number, and those that it has served before
  g,      \* the newest lineage that the bucket knows, and violations
  n,      \* budgets
  data    \* the volume itself: the size of its slices, whether the operator wants it, and whether it exists

vars == <<dir, away, up, hist, img, sto, g, n, data>>

Machines == {<<m, 0>> : m \in Members} \cup {<<m, 1>> : m \in Movable}
Nobody   == <<0, 0>>
Out      == <<0, 1>>                             \* desired state: the member leaves
Blank    == [life |-> 0, h |-> 0, has |-> 0]     \* with a history and has = 0: adopted, but without entries
NoImage  == [h |-> 0, has |-> 0]

Max(S)     == CHOOSE i \in S : \A o \in S : o <= i
Range(f)   == {f[i] : i \in DOMAIN f}
Last(s)    == s[Len(s)]
Most(S, v) == 2 * Cardinality(S \cap v) > Cardinality(v)
Id(x)      == <<x[1], dir[x].life>>
Top(h)     == Len(hist[h].log)
Now(h)     == Last(hist[h].log)
Histories  == 1..Len(hist)

Alone(i, x) == [v |-> <<{i}>>, n |-> i :> x, w |-> [m \in Members |-> [at |-> Nobody, over |-> 0]],
                vol |-> [size |-> 1, trash |-> "no", verified |-> TRUE]]

Together ==
  LET ids == {<<m, 0>> : m \in First} IN
  [Alone(<<1, 0>>, <<1, 0>>) EXCEPT !.v = <<ids>>, !.n = [i \in ids |-> <<i[1], 0>>]]
Moved == [Together EXCEPT !.n = [i \in DOMAIN @ |-> <<i[1], IF i[1] < 3 THEN 1 ELSE 0>>]]
Begun(num, log) == [num |-> num, log |-> log, lead |-> Nobody, old |-> {}]

Init ==
  /\ dir  = [x \in Machines |->
               IF Begins = "moved" /\ x[1] < 3 THEN IF x[2] = 1 THEN [life |-> 0, h |-> 1, has |-> 2] ELSE Blank
               ELSE IF x[1] \notin First \/ x[2] # 0 THEN Blank
               ELSE IF Begins = "apart" /\ x[1] < 3 THEN [life |-> 1, h |-> x[1] + 1, has |-> 1]
               ELSE [life |-> 0, h |-> 1, has |-> 1]]
  /\ away = [x \in Machines |-> Blank]
  /\ up   = Machines
  /\ hist = <<Begun(1, IF Begins = "moved" THEN <<Together, Moved>> ELSE <<Together>>)>> \o
            (IF Begins = "apart" THEN [m \in 1..2 |-> Begun(Seats + m - 1, <<Alone(<<m, 1>>, <<m, 0>>)>>)] ELSE <<>>)
  /\ img  = NoImage
  /\ sto  = [h |-> 1, num |-> 1, past |-> {}]
  /\ g    = [claimed |-> 1, mixed |-> FALSE, forgot |-> FALSE]
  /\ n    = [lose |-> 0, back |-> 0, move |-> 0, down |-> 0, wish |-> 0, image |-> 0, command |-> 0]
  /\ data = [size |-> 1, wanted |-> TRUE, exists |-> TRUE]

-----------------------------------------------------------------------------
(* Identity of members                                                     *)

\* A machine accepts messages of history h to this id.
Answers(x, i, h) ==
  /\ x \in up /\ dir[x].h # 0 /\ Id(x) = i
  /\ FLineage => hist[dir[x].h].num = hist[h].num

There(h, c)  == {i \in DOMAIN c.n : Answers(c.n[i], i, h)}
Voters(c)    == UNION Range(c.v)
Enough(S, c) == \A v \in Range(c.v) : Most(S, v)
IdsOf(c, m)  == {i \in DOMAIN c.n : i[1] = m}

\* The desired location of a member.
Wanted(c, m) ==
  LET ids == IdsOf(c, m) IN
  IF c.w[m].at # Nobody THEN c.w[m].at
  ELSE IF ids # {} THEN c.n[CHOOSE i \in ids : \A o \in ids : o[2] <= i[2]]
  ELSE IF m \in First THEN <<m, 0>> ELSE Out

LastLife(c, m)   == Max({c.w[m].over} \cup {i[2] : i \in IdsOf(c, m)})
NewestLife(c, x) == Max({dir[x].life} \cup {i[2] : i \in DOMAIN c.n} \cup {c.w[m].over : m \in Members})
Over(c, x, m, at) == IF Wanted(c, m) = at THEN LastLife(c, m) ELSE NewestLife(c, x) + 1

\* Whether these members could form a majority.
CanGoOn(h, V) == Most({i \in There(h, Now(h)) : dir[Now(h).n[i]].h = h}, V)

-----------------------------------------------------------------------------
(* Consensus *)

\* Machines get the history up to an entry.
Gets(h, all, to) ==
  /\ dir' = [x \in Machines |-> IF x \in all THEN [dir[x] EXCEPT !.h = h, !.has = to] ELSE dir[x]]
  /\ g' = [g EXCEPT !.mixed = @ \/ \E x \in all : dir[x].has > 0 /\ dir[x].h # h]

\* A majority finds the candidate's log current, and receives that log with the new leader's first
\* entry.
Elect(h, x) ==
  LET had == dir[x].has IN
  /\ x \in up /\ dir[x].h = h /\ had > 0
  /\ \E c \in {hist[h].log[had]} :
     /\ Id(x) \in Voters(c)
     /\ \E Q \in SUBSET {i \in There(h, c) \cap Voters(c) : dir[c.n[i]].has <= had} :
          Enough(Q \cup {Id(x)}, c) /\ \E all \in {{c.n[i] : i \in Q} \cup {x}} :
          /\ Gets(h, all, had)
          /\ hist' = [hist EXCEPT ![h].lead = x, ![h].old = (@ \cup ({hist[h].lead} \ {Nobody})) \ all]
  /\ UNCHANGED <<away, up, img, sto>>

\* The leader's next entry, which a majority gets.
MayEnter(h) == hist[h].lead # Nobody /\ Top(h) < MaxLog
Enter(h, entry) ==
  MayEnter(h) /\ \E x \in {hist[h].lead}, c \in {entry} :
  /\ \E Q \in SUBSET (There(h, c) \cap Voters(c)) :
       Enough(Q, c) /\ \E all \in {{c.n[i] : i \in Q} \cup {x}} :
       /\ Gets(h, all, Top(h) + 1)
       /\ hist' = [hist EXCEPT ![h].log = Append(@, c), ![h].old = @ \ all,
                               ![h].lead = IF Id(x) \in Voters(c) THEN x ELSE Nobody]
  /\ UNCHANGED <<away, up, img, sto>>

\* A member receives existing entries.
Learn(h, i, to) ==
  /\ hist[h].lead # Nobody /\ i \in DOMAIN Now(h).n
  /\ \E x \in {Now(h).n[i]} :
     /\ dir[x].h = h => dir[x].has < to
     /\ Answers(x, i, h)
     /\ Gets(h, {x}, to)
     /\ hist' = [hist EXCEPT ![h].old = @ \ {x}]
  /\ UNCHANGED <<away, up, img, sto>>

-----------------------------------------------------------------------------
(* Membership changes by the leader                                        *)

\* An empty directory is adopted into the cluster. x may not know yet that it is no longer the
\* leader.
Adopt(h, x, m) ==
  /\ x \in {hist[h].lead} \cup hist[h].old /\ x \in up
  /\ \E c \in {hist[h].log[dir[x].has]} : \E y \in {Wanted(c, m)} :
     /\ y \in up /\ dir[y] = Blank
     /\ dir' = [dir EXCEPT ![y].h = h, ![y].life = IF FLife THEN NewestLife(c, x) + 1 ELSE LastLife(c, m)]
  /\ UNCHANGED <<away, up, hist, img, sto, g>>

\* The machine that answers at the member's desired location.
Here(h, m, y) == y \in up /\ dir[y].h = h /\ y = Wanted(Now(h), m)

Teach(h, m) ==
  \E c \in {Now(h)}, y \in Machines :
    /\ y[1] = m /\ Id(y) \notin DOMAIN c.n /\ Here(h, m, y) /\ dir[y].life > LastLife(c, m)
    /\ Enter(h, [c EXCEPT !.n = (Id(y) :> y) @@ @])

Redirect(h, m) ==
  \E c \in {Now(h)}, y \in Machines :
    /\ y[1] = m /\ Id(y) \in DOMAIN c.n /\ c.n[Id(y)] # y /\ Here(h, m, y) /\ dir[y].has > 0
    /\ Enter(h, [c EXCEPT !.n[Id(y)] = y])

\* The possible next sets of voters, with respect to one member.
Electorates(h, m) ==
  LET c   == Now(h)
      v   == Last(c.v)
      ids == IdsOf(c, m) IN
  IF Wanted(c, m) = Out THEN {v \ ids}
  ELSE {IF i \in v THEN v \ (ids \ {i})
        ELSE IF v \subseteq ids THEN v \cup {i} ELSE (v \ ids) \cup {i} :
          i \in {i \in ids : /\ Here(h, m, c.n[i]) /\ Id(c.n[i]) = i
                             /\ FLearn => \E e \in 1..dir[c.n[i]].has : i \in DOMAIN hist[h].log[e].n}}

\* First both sets of voters decide, then the new one alone, and the former voters are forgotten.
Change(h, V) ==
  \E c \in {Now(h)} :
  /\ hist[h].lead # Nobody /\ Len(c.v) = 1 /\ V # c.v[1] /\ (\E m \in Members : V \in Electorates(h, m))
  /\ CanGoOn(h, V) /\ Id(hist[h].lead) \in V
  /\ Enter(h, [c EXCEPT !.v = Append(@, V)])

Settle(h) ==
  LET c    == Now(h)
      gone == c.v[1] \ Last(c.v) IN
  /\ Len(c.v) = 2
  /\ Enter(h, [c EXCEPT !.v = <<Last(@)>>, !.n = [i \in DOMAIN @ \ gone |-> @[i]]])

\* Forgets the non-voting incarnations of a member that leaves, or that votes under another
\* incarnation.
Forget(h, m) ==
  \E c \in {Now(h)} : \E ids \in {IdsOf(c, m) \ Voters(c)} :
  /\ ids # {} /\ (Wanted(c, m) = Out \/ \E i \in IdsOf(c, m) \cap Last(c.v) : Here(h, m, c.n[i]) /\ Id(c.n[i]) = i)
  /\ Enter(h, [c EXCEPT !.n = [i \in DOMAIN @ \ ids |-> @[i]]])

\* The operator requests that a member take part at some location, or that it leave.
Wish(h, m, at) ==
  LET c == Now(h) IN
  /\ hist[h].lead # Nobody
  /\ at = Out => \E o \in Members \ {m} : Wanted(c, o) # Out
  /\ Enter(h, [c EXCEPT !.w[m] = [at |-> at, over |-> Over(c, hist[h].lead, m, at)]])

-----------------------------------------------------------------------------
(* Machine faults                                                          *)

\* No machine of X is a leader any more.
Ends(X) == [h \in Histories |-> [hist[h] EXCEPT !.old = @ \ X, !.lead = IF @ \in X THEN Nobody ELSE @]]

\* Machines lose their directories.
Lose(X) ==
  /\ dir' = [x \in Machines |-> IF x \in X THEN Blank ELSE dir[x]]
  /\ away' = [x \in Machines |-> IF x \in X /\ dir[x].has > 0 THEN dir[x] ELSE away[x]]
  /\ hist' = Ends(X)
  /\ UNCHANGED <<up, img, sto, g>>

\* The previous directories are restored.
PutBack(X) ==
  LET back == {x \in X : dir[x] = Blank} IN
  /\ dir'  = [x \in Machines |-> IF x \in back THEN away[x] ELSE dir[x]]
  /\ away' = [x \in Machines |-> IF x \in back THEN Blank ELSE away[x]]
  /\ UNCHANGED <<up, hist, img, sto, g>>

\* The disks of a member's machines are exchanged.
Move(m) ==
  LET x == <<m, 0>>  y == <<m, 1>> IN
  /\ m \in Movable /\ \A z \in {x, y} : dir[z].h = 0 \/ dir[z].has > 0
  /\ dir' = [dir EXCEPT ![x] = dir[y], ![y] = dir[x]]
  /\ hist' = Ends({x, y})
  /\ UNCHANGED <<away, up, img, sto, g>>

Down(X) == up' = up \ X /\ hist' = Ends(X) /\ UNCHANGED <<dir, away, img, sto, g>>
Up(X)   == up' = up \cup X /\ UNCHANGED <<dir, away, hist, img, sto, g>>

-----------------------------------------------------------------------------
(* New histories                                                           *)

NextNumber(after, m) == CHOOSE i \in after + 1..after + Seats : IF FSeat THEN i % Seats = (m - 1) % Seats ELSE i = after + 1

\* The record of the volume at the start of a new history.
Restored(vol) == [vol EXCEPT !.verified = (MaxCommand = 0), !.trash = IF FTrash /\ @ = "expires" THEN "restarted" ELSE @]

\* Starts a history with one member and the contents of the directory or image d.
Begin(x, d, num) ==
  LET life == Max({d.life} \cup {i[2] : i \in DOMAIN hist[d.h].log[d.has].n}) + 1
      c    == [Alone(<<x[1], life>>, x) EXCEPT !.vol = Restored(hist[d.h].log[d.has].vol)] IN
  /\ Len(hist) < MaxHist
  /\ dir' = [dir EXCEPT ![x] = [life |-> life, h |-> Len(hist) + 1, has |-> d.has]]
  /\ hist' = Append(Ends({x}), [num |-> num, log |-> Append(SubSeq(hist[d.h].log, 1, d.has - 1), c),
                             lead |-> Nobody, old |-> {}])

\* Whether enough members have their data to continue without a recovery, as seen by a survivor of
\* history h. It asks at the members' last known locations, and at those in its configuration file.
MayGoOn(x, h, c) ==
  LET asked == Range(c.n) \cup (IF FMoved THEN Range(Now(h).n) ELSE {})
      has(i) == i[1] = x[1] \/ \E y \in asked : y[1] = i[1] /\ y \in up /\ dir[y].has > 0 /\ dir[y].life >= i[2] IN
  /\ \E i \in Voters(c) : i[1] # x[1]
  /\ \A v \in Range(c.v) : Most({i \in v : has(i)}, v)

Recover(x) ==
  LET d == dir[x]
      h == d.h IN
  /\ d.has > 0
  /\ LET c == hist[h].log[d.has] IN
     /\ FMajority => ~MayGoOn(x, h, c)
     /\ Begin(x, d, NextNumber(hist[h].num, x[1]))
     /\ g' = [g EXCEPT !.forgot = @ \/ (d.has < Top(h) /\ Enough(There(h, Now(h)) \cup {Id(x)}, Now(h)))]
  /\ UNCHANGED <<away, up, img, sto>>

\* The leader uploads an image.
Ship(h) ==
  LET x == hist[h].lead IN
  /\ x # Nobody /\ (IF img = NoImage THEN TRUE ELSE hist[img.h].num <= hist[h].num)
  /\ img' = [h |-> h, has |-> dir[x].has]
  /\ g' = [g EXCEPT !.claimed = Max({@, hist[h].num})]
  /\ UNCHANGED <<dir, away, up, hist, sto>>

\* An empty member starts from the image, if no reachable member has newer data.
Restore(x) ==
  LET num == NextNumber(g.claimed + (IF FSkip THEN Skip ELSE 0), x[1]) IN
  /\ img # NoImage /\ dir[x] = Blank /\ \A y \in up : dir[y].h = 0
  /\ Begin(x, [life |-> 0, h |-> img.h, has |-> img.has], num)
  /\ g' = [g EXCEPT !.claimed = num]
  /\ UNCHANGED <<away, up, img, sto>>

\* A client opens a store with a grant from some history, which may be old.
Serve(h) ==
  /\ h # sto.h /\ (FFence => hist[h].num >= sto.num)
  /\ sto' = [h |-> h, num |-> hist[h].num, past |-> sto.past \cup {sto.h}]
  /\ UNCHANGED <<dir, away, up, hist, img, g>>

-----------------------------------------------------------------------------
(* One volume.  Commands go to the newest history. *)

Newest      == Len(hist)
Vol         == Now(Newest).vol
Record(vol) == data.exists /\ Enter(Newest, [Now(Newest) EXCEPT !.vol = vol])

Grow ==
  /\ Vol.verified /\ Vol.trash = "no" /\ Record([Vol EXCEPT !.size = @ + 1])
  /\ data' = [data EXCEPT !.size = Max({@, Vol.size + 1})]
Trash   == Vol.trash = "no" /\ Record([Vol EXCEPT !.trash = "expires"]) /\ data' = [data EXCEPT !.wanted = FALSE]
Untrash == Vol.trash # "no" /\ Record([Vol EXCEPT !.trash = "no"]) /\ data' = [data EXCEPT !.wanted = TRUE]

\* The first holder in a new history reports what the store has.
Verify ==
  /\ ~Vol.verified /\ sto.h = Newest /\ UNCHANGED data
  /\ Record([Vol EXCEPT !.verified = TRUE, !.size = IF FSize THEN data.size ELSE @])

\* The leader deletes the volume when its retention has expired.
Expire == Vol.verified /\ Vol.trash = "expires" /\ Record(Vol) /\ data' = [data EXCEPT !.exists = FALSE]

-----------------------------------------------------------------------------
\* Limits how often an action occurs.
Some(what, max) == n[what] < max /\ n' = [n EXCEPT ![what] = @ + 1]

Member(h, m) == Teach(h, m) \/ Redirect(h, m) \/ Forget(h, m)
Vote(h)      == Settle(h) \/ \E m \in Members : \E V \in Electorates(h, m) : Change(h, V)
Spends ==
  \/ Some("lose", MaxLose) /\ \E x \in Machines : dir[x] # Blank /\ Lose({x})
  \/ Some("back", MaxBack) /\ \E x \in Machines : dir[x] = Blank /\ away[x] # Blank /\ PutBack({x})
  \/ Some("down", MaxDown) /\ \E x \in up : Down({x})
  \/ Some("move", MaxMove) /\ \E m \in Movable : Move(m)
  \/ Some("image", MaxImage) /\ \E h \in Histories : Ship(h)
  \/ Some("wish", MaxWish) /\ \E h \in Histories, m \in Members, at \in Machines \cup {Out} :
                                at[1] \in {0, m} /\ Wish(h, m, at)

\* The conditions before the actions repeat what those require, so that TLC skips them early.
Next ==
  \/ Spends /\ UNCHANGED data
  \/ Some("command", MaxCommand) /\ (Grow \/ Trash \/ Untrash)
  \/ (Verify \/ Expire) /\ UNCHANGED n
  \/ /\ UNCHANGED <<n, data>>
     /\ \/ \E h \in Histories :
             \/ MayEnter(h) /\ (Vote(h) \/ Enter(h, Now(h)) \/ \E m \in Members : Member(h, m))
             \/ Serve(h)
             \/ Blank \in Range(dir) /\ \E x \in {hist[h].lead} \cup hist[h].old, m \in Members : Adopt(h, x, m)
             \/ hist[h].lead # Nobody /\ \E i \in DOMAIN Now(h).n : Learn(h, i, Top(h))
             \/ \E x \in up : Elect(h, x)
        \/ \E x \in Machines \ up : Up({x})
        \/ Len(hist) < MaxHist /\ \E x \in Machines : Recover(x) \/ Restore(x)

Spec == Init /\ [][Next]_vars

\* TLC need not distinguish states by directories that can no longer be restored.
View == <<dir, IF n.back < MaxBack THEN away ELSE <<>>, up, hist, img, sto, g, n, data>>

-----------------------------------------------------------------------------
Committed     == \A h \in Histories : hist[h].lead # Nobody => dir[hist[h].lead].has = Top(h)
OneHistory    == ~g.mixed /\ sto.h \notin sto.past
SomebodyHasIt == ~g.forgot
NotTruncated  == Vol.verified => Vol.size = data.size
NotDestroyed  == data.wanted => data.exists

\* Reachability checks: TLC must find these violated.
NeverReplaced == \A h \in Histories : Len(Now(h).v) = 2 \/ \A i \in Voters(Now(h)) : i[2] = 0
NeverRestored == \A h \in Histories : hist[h].num <= Skip
=============================================================================
