-- One row for each part of a build. part.rs describes the columns.
CREATE TABLE IF NOT EXISTS parts (
  key BLOB NOT NULL,
  record_id INTEGER NOT NULL,
  is_calls INTEGER NOT NULL,
  -- 0 for events, 1 for calls, and 2 for the calls of a build whose events are here too.
  list INTEGER NOT NULL,
  instance TEXT NOT NULL,
  id TEXT NOT NULL,
  caller TEXT NOT NULL,
  started_ms INTEGER NOT NULL,
  search_text TEXT NOT NULL,
  -- The first value of updated_ms.
  created_ms INTEGER NOT NULL,
  updated_ms INTEGER NOT NULL,
  bytes INTEGER NOT NULL,
  is_open INTEGER NOT NULL,
  is_refused INTEGER NOT NULL,
  -- A hash of the nodes that have this state of the part; 0 if it is not replicated.
  placement INTEGER NOT NULL,
  file_hash INTEGER,
  content BLOB NOT NULL,
  UNIQUE (key, record_id)
);
-- A search reads only this index.
CREATE INDEX IF NOT EXISTS by_start ON parts (list, instance, started_ms, search_text);
CREATE INDEX IF NOT EXISTS by_id ON parts (is_calls, id, instance, started_ms);
CREATE INDEX IF NOT EXISTS by_age ON parts (created_ms);
CREATE INDEX IF NOT EXISTS by_owner ON parts (instance, caller, created_ms);
CREATE INDEX IF NOT EXISTS by_file ON parts (file_hash) WHERE file_hash IS NOT NULL;
CREATE INDEX IF NOT EXISTS open ON parts (key) WHERE is_open;
CREATE INDEX IF NOT EXISTS refused ON parts (created_ms) WHERE is_refused;
CREATE INDEX IF NOT EXISTS unplaced ON parts (placement) WHERE placement = 0;
CREATE TRIGGER IF NOT EXISTS joined AFTER INSERT ON parts BEGIN
  UPDATE parts SET list = 2 WHERE key = new.key AND +list = 1
    AND EXISTS (SELECT 1 FROM parts WHERE key = new.key AND record_id = 0);
END;

-- The disk use of each caller in each instance.
CREATE TABLE IF NOT EXISTS owners (
  instance TEXT NOT NULL,
  caller TEXT NOT NULL,
  bytes INTEGER NOT NULL,
  PRIMARY KEY (instance, caller)
) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS added AFTER INSERT ON parts BEGIN
  INSERT INTO owners VALUES (new.instance, new.caller, new.bytes)
    ON CONFLICT DO UPDATE SET bytes = bytes + new.bytes;
END;
CREATE TRIGGER IF NOT EXISTS resized AFTER UPDATE OF bytes ON parts BEGIN
  UPDATE owners SET bytes = bytes + new.bytes - old.bytes
    WHERE instance = old.instance AND caller = old.caller;
END;
CREATE TRIGGER IF NOT EXISTS removed AFTER DELETE ON parts BEGIN
  UPDATE owners SET bytes = bytes - old.bytes WHERE instance = old.instance AND caller = old.caller;
  DELETE FROM owners WHERE instance = old.instance AND caller = old.caller AND bytes = 0;
END;
