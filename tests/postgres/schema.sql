-- The tables of transaction.sql. They are smaller than pgbench's own, which take minutes to fill in an emulated VM.
CREATE EXTENSION amcheck;
CREATE TABLE pgbench_accounts (aid int PRIMARY KEY, abalance int DEFAULT 0, filler char(500) DEFAULT '');
CREATE TABLE pgbench_tellers (tid int PRIMARY KEY, tbalance int DEFAULT 0);
CREATE TABLE ledger (client int, number int, delta int, PRIMARY KEY (client, number));
INSERT INTO pgbench_accounts SELECT generate_series(1, 5000);
INSERT INTO pgbench_tellers SELECT generate_series(1, 10);
