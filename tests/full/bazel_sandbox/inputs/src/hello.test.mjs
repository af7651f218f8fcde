import assert from "node:assert";
import { writeFileSync } from "node:fs";
import test from "node:test";

test("writes a snapshot beside itself", () => {
  writeFileSync(new URL("hello.snapshot", import.meta.url), "hello\n");
  assert.equal(1 + 1, 2);
});
