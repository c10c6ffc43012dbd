// The parts of the API's objects that the console reads. Only the type checker uses this file.

/** Anything that `h` accepts as children. */
type Content = Node | string | false | null | undefined | Content[];

type Mood = "good" | "moving" | "bad" | "idle";

declare namespace Api {
  interface List<T> { items: T[]; next_page?: string | null }
  interface Identity { token: string | null; roles: string[]; may_read_logs: boolean }
  interface KvStatus {
    revision: string; keys: number; leases: number; bytes: number; quota_bytes: number; history_bytes: number;
    importing: boolean;
  }
  interface Key {
    name: string; name_base64?: string; value?: string; value_base64?: string; size: number; create_revision: string;
    mod_revision: string; version: number; lease: string | null;
  }
  interface Event {
    revision: string; at: string; kind: string; subject: string; text: string; data: Record<string, unknown>;
  }
  interface Explanation {
    sentence: string; because: string[]; facts: { subject: string; text: string }[];
    do: { command: string; why: string }[]; events: Event[];
  }
  interface Server {
    name: string; version: number; wanted: string; phase: string; status: string; paused: { reason: string } | null;
    suspended?: boolean; retrying?: boolean; instances?: string[]; instance_of?: string;
    machine: string | null; last_machine: string | null; moving_to: string | null; token: string | null;
    since: string | null; restarts: number; worst_case: string | null; failures: { machine: string }[];
    spec: { candidates?: string[]; config?: string[]; unit?: string; with?: string; vips?: { ip: string }[] };
  }
  interface Problem {
    id: string; kind: string; object: string; severity: string; since: string; text: string; next: string;
  }
  interface Receiver {
    name: string; state: string; events: string[]; pending: number; delivered: number; dropped: number;
    delivered_at: string | null; error: string | null;
  }
  interface Service {
    name: string; phase: string; status: string; server: string | null; machine: string | null; token: string | null;
    since: string | null; failures: { server: string; token: string | null; why: string }[];
    spec: { candidates: string[]; policy: string }; replicas?: ServiceReplica[];
  }
  interface ServiceReplica { server: string; phase: string; status: string; position: string | null; awaited: boolean; lag?: number }
  interface Machine {
    name: string; connected: boolean; since: string; suspected: string | null; fence: string; address: string;
    cordon: { reason: string; drains: boolean; quarantine: boolean } | null;
    labels: Record<string, string>; agent_version: string; servers: string[]; capacity: number | null;
  }
  interface Lease {
    name: string; state: string; holder: string | null; host?: string; session: string | null; token: string;
    ttl: string | null; remaining: string | null; held_since: string | null; meta: Record<string, string>;
    waiting: { holder: string; session: string; priority: number }[];
  }
  interface Attempt {
    run_id: string; result: string; attempt?: number | null; worker?: string | null; due?: string | null;
    started?: string | null; duration?: string | null; exit_code?: number | null; output?: string | null;
    retried?: boolean;
  }
  interface Timer {
    name: string; state: string; waiting_for: string | null; workers: number; next_runs: string[];
    requested: string | null; running: Attempt | null; last: Attempt | null;
    spec: { cron?: string; time_zone?: string; every?: string; command?: string[] };
  }
  interface Node {
    name: string; role: string; witness: boolean; up: boolean; lag: number | null; version: string | null;
    feature_level: number | null; quarantined: string | null; api_address: string | null; peer_address: string;
  }
  interface Cluster {
    voters: Node[]; learners: Node[];
    leasing: { voters_needed: number; node_problems?: Record<string, unknown> };
    node_stats?: Record<string, { clock_offset_ms?: number; fsync_p99_ms?: number }>;
  }
  interface Tls {
    mode: string; rotation: string | null;
    items: { name: string; role: string; state: string; expires: string | null; fingerprint: string | null }[];
  }
  interface Token { name: string; roles: string[]; until: string | null; over: boolean; by: string; made: string }
  interface JoinToken { name: string; role: string; machine: string | null; until: string; used_by: string | null }
  interface Phase { name: string; at: string; after: string; text: string }
  interface Incident {
    revision: string; cause: string; from: string | null; to: string | null; began: string; sentence: string;
    out_of_service: string | null; bound: string | null; took: string | null; phases: Phase[];
    late?: string | null; failures?: number; last_failure?: string | null;
  }
  interface Timeline { server: string; outcome: string; incident: Incident; machines: (string | null)[] }
  interface Predicted {
    server: string; from: string | null; to: string | null; wait: string | null; start: string | null;
    why_not: string | null; sentence: string;
  }
  interface Prediction { sentence: string; servers: Predicted[] }
  interface Operation {
    id: string; phase: string; sentence: string; steps: { at: string; text: string }[];
    waits: { server: string; why: string }[];
  }
  interface Outcome {
    phase: string; sentence: string; code?: string; because?: string[]; warnings?: string[];
    do?: { command: string; why: string }[];
  }
  interface FileEntry { path: string; kind: string; mode?: string; size?: number; digest?: string; target?: string }
  interface Rollout {
    version: number; base: number; members: number; released: string[]; failed: string[]; halted?: string;
  }
  interface ConfigSet { version: number; members: number; rollout?: Rollout | null }
  interface Member {
    machine: string; phase: string; applied: number; version?: number; connected: boolean; pinned?: boolean;
    paths?: string[]; why?: string;
  }
}
