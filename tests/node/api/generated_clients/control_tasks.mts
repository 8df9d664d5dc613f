// Controls tasks with openapi-fetch and the types in api.d.ts, which openapi-typescript has generated.

import createClient from 'openapi-fetch';
import type { components, paths } from './api.js';

type Task = components['schemas']['Task'];
type TaskFile = components['schemas']['TaskFile'];

// Declared here, which saves installing the types of Node.js.
declare const process: { argv: string[] };

const [baseUrl, token] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${token}` } });

function assertEqual<T>(actual: T, expected: T): void {
  if (actual !== expected) throw new Error(`expected ${expected}, but got ${actual}`);
}

function buildTaskFile(name: string): TaskFile {
  return { name, source: { plugin: 'jsonl', path: 'rows.jsonl' }, sink: { plugin: 'jsonl', path: `out/${name}` } };
}

async function submitTask(body: TaskFile, key: string, status: number): Promise<Task> {
  const { data, error, response } = await client.POST('/v1/tasks', {
    body,
    params: { header: { 'Idempotency-Key': key } },
  });
  if (error) throw new Error(error.detail);
  if (Array.isArray(data)) throw new Error('only a task with `sinks` gives a list');
  assertEqual(response.status, status);
  assertEqual(response.headers.get('Idempotency-Key'), key);
  return data;
}

async function waitForTask(id: string): Promise<Task> {
  for (;;) {
    const { data, error, response } = await client.GET('/v1/tasks/{id}/wait', { params: { path: { id } } });
    if (error) throw new Error(error.detail);
    if (response.status === 200) return data;
  }
}

const copy: TaskFile = { ...buildTaskFile('typescript-copy'), limits: { timeout: '1h30m', rate: 1000 } };
const task = await submitTask(copy, 'typescript-1', 201);
assertEqual((await submitTask(copy, 'typescript-1', 200)).id, task.id);
const ended = await waitForTask(task.id);
assertEqual(ended.state, 'succeeded');
assertEqual(ended.run?.records?.written, 3);

const later = await submitTask({ ...buildTaskFile('typescript-later'), schedule: 'every 365d' }, 'typescript-2', 201);
const cancelled = await client.POST('/v1/tasks/{id}/cancel', { params: { path: { id: later.id } } });
assertEqual(cancelled.data?.state, 'cancelled');

// @ts-expect-error The compiler refuses a mode that the node refuses.
const invalid: TaskFile = { ...buildTaskFile('typescript-invalid'), mode: 'everything' };
const refused = await client.POST('/v1/tasks', { body: invalid });
assertEqual(refused.error?.errors?.[0].pointer, '/mode');
