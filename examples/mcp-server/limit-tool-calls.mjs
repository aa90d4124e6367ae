// Limits the tool calls of an MCP server on Express. README.md says where to mount it.
import { rateLimit } from 'tollgate-ratelimit';

export function limitToolCalls(app) {
  // A batch or an unparsed body would hide its calls from the limiter.
  app.post('/mcp', (request, response, next) => {
    if (!request.is('json')) return response.sendStatus(415);
    return Array.isArray(request.body) ? response.sendStatus(400) : next();
  });
  app.post('/mcp', rateLimit({
    client: 'http://127.0.0.1:7600',
    policy: 'tools',
    skip: ({ body }) => body?.method !== 'tools/call',
    attributes: ({ body, auth }) => ({ tool: String(body.params?.name), user: auth?.extra?.sub, client: auth?.clientId }),
    onRefusal: ({ body }, response, decision) => {
      // A policy's refusal_message replaces the sentence that has the wait.
      const lacksWait = decision.retryAfterMs && !decision.message.includes('retry in');
      const wait = lacksWait ? `Retry in ${Math.ceil(decision.retryAfterMs / 1000)} seconds. ` : '';
      const text = `The tool '${body.params?.name}' did not run. ${wait}${decision.message}`;
      const result = { resultType: 'complete', isError: true, content: [{ type: 'text', text }] };
      response.status(200).json({ jsonrpc: '2.0', id: body.id, result });
    },
  }));
}
