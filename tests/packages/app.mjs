// Prints how many of 21 checks a node admits. .ci/packages runs it with an installed client.
import { Client } from 'tollgate-ratelimit';

const client = new Client(process.argv[2], { timeoutMs: 10_000 });
let admitted = 0;
for (let i = 0; i < 21; i++) {
  if ((await client.check({ ip: '203.0.113.7' })).allowed) admitted++;
}
client.close();
console.log(String(admitted));
