-- A pgbench script. Each transaction changes two balances and adds a numbered row to the ledger.
-- pgbench prints the number only after the server has acknowledged the commit.
\set number :number + 1
\set account random(1, 5000)
\set teller random(1, 10)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :account;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :teller;
INSERT INTO ledger VALUES (:client_id, :number, :delta);
COMMIT;
\shell echo committed :client_id :number
