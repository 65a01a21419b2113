-- {"made": 1799524964, "sets": null}
PRAGMA page_size = 4096;
PRAGMA auto_vacuum = 0;
PRAGMA journal_mode = wal;
PRAGMA application_id = 0;
PRAGMA user_version = 0;
BEGIN TRANSACTION;
CREATE TABLE streamfw_consumer (id integer primary key autoincrement, queue text not null, grp text not null, founder int, seen bigint,
  unique (queue, grp), unique (queue, founder));
INSERT INTO "streamfw_consumer" VALUES(1,'retried-ordered.dead','',1,NULL);
INSERT INTO "streamfw_consumer" VALUES(2,'retried-ordered','retried',1,1799524964029605);
INSERT INTO "streamfw_consumer" VALUES(3,'retried-plain.dead','',1,NULL);
INSERT INTO "streamfw_consumer" VALUES(4,'retried-plain','retried',1,1799524964032539);
INSERT INTO "streamfw_consumer" VALUES(5,'queue.dead','',1,NULL);
INSERT INTO "streamfw_consumer" VALUES(6,'queue','queue',1,1799524964146674);
CREATE TABLE streamfw_format (id int primary key, version int not null, compatible int not null);
INSERT INTO "streamfw_format" VALUES(1,1,1);
CREATE TABLE streamfw_mark (consumer blob not null, message_id blob not null, tags text not null, made bigint not null,
  expires bigint, owner text, owned_until bigint, primary key (consumer, message_id)) without rowid;
CREATE TABLE streamfw_message (id integer primary key autoincrement, consumer bigint not null, due bigint, priority int not null default 0,
  leased_until bigint, token bigint, attempts int not null default 0, recovered int not null default 0,
  created bigint not null, copies bigint, message_id text not null, message_key text, headers blob,
  body blob not null);
INSERT INTO "streamfw_message" VALUES(1,4,1799524965049773,0,NULL,NULL,1,0,1799524964037442,NULL,'01a2fc0b-d6c3-7749-b9a8-b20d2b38c000',NULL,NULL,X'226661696c656422');
INSERT INTO "streamfw_message" VALUES(2,2,NULL,0,NULL,NULL,1,0,1799524964048141,NULL,'01a2fc0b-d6cb-7749-b9a8-b20d2b38c001','k',NULL,X'22666972737422');
INSERT INTO "streamfw_message" VALUES(3,2,NULL,0,NULL,NULL,0,0,1799524964065964,NULL,'01a2fc0b-d6d2-7749-b9a8-b20d2b38c002','k',NULL,X'227365636f6e6422');
INSERT INTO "streamfw_message" VALUES(4,4,1799524964616749,0,NULL,NULL,0,0,1799524964116748,NULL,'01a2fc0b-d713-7749-b9a8-b20d2b38c003',NULL,NULL,X'2264656c6179656422');
INSERT INTO "streamfw_message" VALUES(7,5,NULL,0,NULL,NULL,0,0,1799524964179516,NULL,'m2','ключ',X'7b2274656e616e74223a22c3a4222c226e6f7465223a222074776f5c6e6c696e6573222c2273747265616d66772d6572726f72223a226e6f222c2273747265616d66772d6572726f722d74797065223a22446561644c6574746572222c2273747265616d66772d6f726967696e223a227175657565222c2273747265616d66772d6f726967696e2d67726f7570223a227175657565222c2273747265616d66772d6f726967696e2d617474656d7074223a2231227d',X'32');
INSERT INTO "streamfw_message" VALUES(8,6,NULL,0,NULL,NULL,0,0,1799524964228016,NULL,'m3','ключ',X'7b2274656e616e74223a22c3a4222c226e6f7465223a222074776f5c6e6c696e6573227d',X'33');
INSERT INTO "streamfw_message" VALUES(9,6,NULL,0,NULL,NULL,0,0,1799524964235604,NULL,'m4','ключ',X'7b2274656e616e74223a22c3a4222c226e6f7465223a222074776f5c6e6c696e6573227d',X'34');
CREATE TABLE streamfw_rate (name blob not null, member_id blob not null, uses blob not null, expires bigint not null,
  primary key (name, member_id)) without rowid;
CREATE TABLE streamfw_relay (id blob not null primary key, queue text not null, relay blob not null, consumer bigint not null,
  since bigint not null, alive_until bigint not null) without rowid;
CREATE TABLE streamfw_schedule (name blob not null primary key, fired double precision not null, rule text) without rowid;
CREATE TABLE streamfw_tracked (id blob not null, receipt blob not null, broker text not null, due bigint not null,
  created bigint not null, message_id text not null, message_key text, headers blob, body blob not null,
  primary key (id, receipt));
CREATE INDEX streamfw_message_next on streamfw_message (consumer, due, priority, id);
CREATE INDEX streamfw_mark_expires on streamfw_mark (expires, made);
CREATE INDEX streamfw_tracked_due on streamfw_tracked (broker, due);
CREATE INDEX streamfw_rate_expires on streamfw_rate (expires);
CREATE INDEX streamfw_message_held on streamfw_message (consumer, leased_until) where leased_until is not null and message_key is not null;
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('streamfw_consumer',6);
INSERT INTO "sqlite_sequence" VALUES('streamfw_message',9);
COMMIT;
