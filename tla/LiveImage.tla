------------------------------ MODULE LiveImage ------------------------------
(* One store is reverted to an image that was taken at any moment, with or without the memory of its machine.        *)
(* The rules Z1 to Z9 are in docs/internals/replication-history.md.                                                   *)
(*                                                                                                                    *)
(* The volume's writes are flushed and numbered, so the data of the store is the number of writes that it holds.      *)
(* A second replica is never reverted. The model ends when the revert is detected, or when the host serves old data.  *)
EXTENDS Naturals

CONSTANTS
  MaxWrites, MaxNumber, MaxCrash, MaxHostEnds,
  FAdvance,   \* Z1: the open ID advances after a change
  FDurable,   \* Z1: the store reports an ID only when it is durable
  FNewRun,    \* Z2: a new session gives the next ID new random bits
  FCompare,   \* Z3: after a crash, the host compares the writes that its ID does not cover
  FPending,   \* Z3: an ID covers no write while an advance is pending
  FCount,     \* Z4: the host checks the slice's count of writes
  FRecord,    \* Z5: metad records the advancing ID
  FCheck,     \* Z5: storaged checks metad's record before it replaces it
  FPeers,     \* Z6: the next holder presents the ID that the other replica keeps
  FHandOver,  \* Z7: a switchover passes the holder's ID on
  FClearWait, \* Z8: the write-intent bits stay until the other replica has an ID that covers all writes
  FPeerBits,  \* Z9: after a crash of the store, the next holder compares all marked regions
  FInherit    \* Z9: the next holder treats the marked regions as uncovered

VARIABLES
  store,      \* `ids` and `data` are on the disk, and the other fields are in memory
  image,
  stage,      \* "start", "imaged", "reverted" or "detected"
  host,
  other,      \* another volume has a session on the store
  metad, peer,
  acked,      \* the number of flushed writes
  cleared,    \* the number of writes whose bits the other replica has cleared
  isCold,     \* ghost: the store was reverted to an image without memory
  promised,   \* ghost: the writes that no later holder may miss
  crashes, hostEnds

vars == <<store, image, stage, host, other, metad, peer, acked, cleared, isCold, promised, crashes, hostEnds>>

Max(a, b) == IF a > b THEN a ELSE b
First == [number |-> 1, random |-> 0]
\* Random bits that are drawn after the revert differ from all that were drawn before it.
Fresh == IF stage = "reverted" THEN 2 ELSE 1
NextId(s, isNewRun) == [number |-> s.id.number + 1, random |-> IF isNewRun THEN Fresh ELSE s.id.random]

\* `covered` counts the writes that the host no longer tracks, and `sure` those for which `id` is evidence.
NewHost == [open |-> FALSE, id |-> First, opening |-> 0, count |-> 0, start |-> acked,
            covered |-> IF FInherit THEN cleared ELSE acked, sure |-> 0]

Init ==
  /\ store = [ids |-> {First}, data |-> 0, id |-> First, opening |-> 1, count |-> 0,
              changed |-> FALSE, newRun |-> FALSE]
  /\ image = store /\ stage = "start" /\ other = FALSE /\ metad = First /\ peer = First
  /\ acked = 0 /\ cleared = 0 /\ isCold = FALSE /\ promised = 0 /\ crashes = 0 /\ hostEnds = 0
  /\ host = NewHost

Reopened(s) ==
  LET id == NextId(s, TRUE)
  IN [s EXCEPT !.ids = @ \cup {id}, !.id = id, !.opening = id.number, !.count = 0,
               !.changed = FALSE, !.newRun = FALSE]

WithSession(s) == [s EXCEPT !.changed = TRUE, !.newRun = FNewRun]

\* The remaining window: an image with memory repeats the advance that was pending in it.
IsRepeatable == stage = "imaged" /\ image.changed /\ store.id = NextId(image, FALSE)
Evidence == IF store.changed \/ IsRepeatable \/ stage = "reverted" THEN 0 ELSE acked

Advance ==
  /\ store.changed /\ store.id.number < MaxNumber
  /\ LET id == IF FAdvance THEN NextId(store, store.newRun) ELSE store.id
     IN store' = [store EXCEPT !.id = id, !.ids = IF FDurable THEN @ \cup {id} ELSE @,
                               !.changed = FALSE, !.newRun = FALSE]
  /\ UNCHANGED <<image, stage, host, other, metad, peer, acked, promised, crashes, hostEnds, cleared, isCold>>

Knows(id) == id \in store.ids \/ id = store.id

Open ==
  /\ ~host.open
  /\ IF \/ ~Knows(host.id)
        \/ host.opening = 0 /\ (~Knows(metad) \/ (FPeers /\ ~Knows(peer)))
        \/ FCount /\ host.opening = store.opening /\ store.count < host.count
     THEN stage' = "detected" /\ UNCHANGED <<store, host>>
     ELSE LET repairs == \/ FCompare /\ host.opening \notin {0, store.opening} /\ store.data >= host.covered
                         \/ FPeerBits /\ host.opening = 0 /\ peer.number < store.opening /\ store.data >= cleared
          IN /\ store' = [WithSession(store) EXCEPT !.data = IF repairs THEN acked ELSE @]
             /\ host' = [host EXCEPT !.open = TRUE, !.id = store.id, !.opening = store.opening, !.count = store.count,
                                     !.sure = IF host.opening = 0 THEN Max(@, promised) ELSE @]
             /\ UNCHANGED stage
  /\ UNCHANGED <<image, other, metad, peer, acked, promised, crashes, hostEnds, cleared, isCold>>

Write ==
  /\ host.open /\ acked < MaxWrites
  /\ acked' = acked + 1
  /\ store' = [store EXCEPT !.data = @ + 1, !.count = @ + 1, !.changed = TRUE]
  /\ host' = [host EXCEPT !.count = @ + 1]
  /\ UNCHANGED <<image, stage, other, metad, peer, promised, crashes, hostEnds, cleared, isCold>>

OtherWrite ==
  /\ other' = TRUE
  /\ store' = IF other THEN [store EXCEPT !.changed = TRUE] ELSE WithSession(store)
  /\ UNCHANGED <<image, stage, host, metad, peer, acked, promised, crashes, hostEnds, cleared, isCold>>

Poll ==
  /\ host.open
  /\ host' = [host EXCEPT !.id = store.id, !.sure = Max(@, Evidence),
                          !.covered = IF store.changed /\ FPending THEN @ ELSE acked]
  /\ UNCHANGED <<store, image, stage, other, metad, peer, acked, promised, crashes, hostEnds, cleared, isCold>>

Share ==
  /\ host.open /\ peer' = host.id /\ promised' = Max(promised, host.sure)
  /\ UNCHANGED <<store, image, stage, host, other, metad, acked, crashes, hostEnds, cleared, isCold>>

\* A detach, a planned stop or an idle volume clears all bits.
ClearBits ==
  /\ host.open /\ (FClearWait => host.covered = acked /\ peer = host.id)
  /\ cleared' = acked
  /\ UNCHANGED <<store, image, stage, host, other, metad, peer, acked, promised, crashes, hostEnds, isCold>>

Record ==
  /\ IF FCheck /\ ~Knows(metad)
     THEN stage' = "detected" /\ UNCHANGED <<metad, promised>>
     ELSE /\ metad' = IF FRecord /\ store.id.number >= metad.number THEN store.id ELSE metad
          /\ promised' = Max(promised, Evidence) /\ UNCHANGED stage
  /\ UNCHANGED <<store, image, host, other, peer, acked, crashes, hostEnds, cleared, isCold>>

\* The volume is detached, or its host restarts.
EndHost ==
  /\ hostEnds < MaxHostEnds /\ hostEnds' = hostEnds + 1 /\ host' = NewHost
  /\ UNCHANGED <<store, image, stage, other, metad, peer, acked, promised, crashes, cleared, isCold>>

SwitchOver ==
  /\ hostEnds < MaxHostEnds /\ hostEnds' = hostEnds + 1
  /\ host' = IF FHandOver THEN [NewHost EXCEPT !.id = host.id, !.sure = host.sure]
                          ELSE [NewHost EXCEPT !.sure = host.sure]
  /\ UNCHANGED <<store, image, stage, other, metad, peer, acked, promised, crashes, cleared, isCold>>

Disconnect == host' = [host EXCEPT !.open = FALSE] /\ other' = FALSE

\* A crash after the revert would erase the count of writes, which is part of the same window.
Crash ==
  /\ crashes < MaxCrash /\ crashes' = crashes + 1 /\ store' = Reopened(store) /\ Disconnect
  /\ ~(stage = "reverted" /\ image.changed /\ host.id = NextId(image, FALSE))
  /\ UNCHANGED <<image, stage, metad, peer, acked, promised, hostEnds, cleared, isCold>>

TakeImage ==
  /\ stage = "start" /\ stage' = "imaged" /\ image' = store
  /\ UNCHANGED <<store, host, other, metad, peer, acked, promised, crashes, hostEnds, cleared, isCold>>

Revert ==
  /\ stage = "imaged" /\ stage' = "reverted" /\ Disconnect
  /\ UNCHANGED <<image, metad, peer, acked, promised, crashes, hostEnds, cleared>>
  /\ isCold' \in BOOLEAN /\ store' = IF isCold' THEN Reopened(image)' ELSE image

ServesOldData == host.open /\ store.data < acked

Next ==
  /\ stage # "detected" /\ ~ServesOldData
  /\ \/ Advance \/ Open \/ Write \/ OtherWrite \/ Poll \/ Share \/ ClearBits \/ Record
     \/ EndHost \/ SwitchOver \/ Crash \/ TakeImage \/ Revert

Spec == Init /\ [][Next]_vars

\* A host never misses one of its own writes. It misses an earlier holder's only if it has seen no evidence of that
\* write, and neither metad nor the other replica had any at its attach.
ReadOK == ServesOldData => store.data < host.start /\ store.data >= host.sure

\* No holder misses a write after a revert to an image without memory.
ColdOK == isCold => ~ServesOldData

\* Only a revert makes an ID unknown or the count too low, so a crash costs no full comparison.
CrashOK ==
  stage \in {"start", "imaged"} =>
    /\ Knows(host.id) /\ Knows(metad) /\ Knows(peer)
    /\ host.opening = store.opening => store.count >= host.count
=============================================================================
