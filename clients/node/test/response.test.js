'use strict';
// The shortcut for the usual response body, against `JSON.parse`.

const assert = require('node:assert/strict');
const path = require('node:path');
const { test } = require('node:test');

const { startCluster } = require('./support/cluster');

const { UsualBody, parseBody } = require(path.join(require.resolve('tollgate-ratelimit'), '../lib/response.js'));

const POLICIES = `limit = [
  { name = "per-user", key = ["user"], limit = 20, window = "1h" },
  { name = "burst", key = ["user"], algorithm = "token-bucket", limit = 5, window = "1m" },
]`;

function parseOrNull(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

test("a node's usual body takes the shortcut, and no edit of it is read differently from JSON", async (t) => {
  const cluster = await startCluster(POLICIES, 1);
  t.after(() => cluster.stop());
  const request = { method: 'POST', headers: { 'content-type': 'application/json' }, body: '{"attributes":{"user":1}}' };
  const body = await (await fetch(`${cluster.urls[0]}/v1/check`, request)).text();
  assert.ok(parseBody(body) instanceof UsualBody, body);
  for (const degraded of [/"degraded":false/, /"degraded":false(?!.*"degraded")/]) {
    assert.ok(!(parseBody(body.replace(degraded, '"degraded":true')) instanceof UsualBody));
  }
  for (let at = 0; at <= body.length; at++) {
    for (const edit of ['', '0', '7', '"', '\\', ',', '}', '\n', 'é']) {
      const text = body.slice(0, at) + edit + body.slice(at + 1);
      const parsed = parseBody(text);
      assert.deepEqual(parsed instanceof UsualBody ? { ...parsed, limits: parsed.limits } : parsed, parseOrNull(text), text);
    }
  }
});
