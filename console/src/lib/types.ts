// Generated from docs/reference/api/placement.json by `npm run types`. Do not edit.

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
  schemas: {
    Access: 'read' | 'write' | 'readwrite';
    AddMembersRequest: {
      members: string[];
    };
    AddNodeRequest: {
      node_id: string;
    };
    AddUserRequest: {
      name: string;
      no_password?: boolean;
      password?: string | null;
    };
    AuthStatus: {
      credentials: number;
      required: boolean;
    };
    AuthSwitch: {
      required: boolean;
    };
    BackupConfig: {
      auth_required: boolean;
      created_ms: number | null;
      revocations: components['schemas']['Revocation'][];
      roles: components['schemas']['Role'][];
      rules: components['schemas']['SavedRule'][];
      settings: components['schemas']['Settings'];
      users: components['schemas']['SavedUser'][];
    };
    BackupStatus: {
      continuous: boolean;
      revision: string;
      time_ms: number;
    };
    Capacity: {
      available: number;
      total: number;
      used: number;
    };
    Change: {
      from_store?: number;
      into_range_id?: number;
      key?: string;
      key_base64?: string;
      lost_stores?: number[];
      moves?: components['schemas']['ReplicaMove'][];
      on_store?: number;
      replica_id?: number;
      to_leader?: number;
      to_store?: number;
    };
    ChangeKind:
      | 'create_first'
      | 'split'
      | 'move_replica'
      | 'add_replica'
      | 'remove_replica'
      | 'transfer_leader'
      | 'merge'
      | 'recover'
      | 'scatter';
    CheckReport: {
      index: number;
      range_id: number;
      replicas: components['schemas']['ReplicaCheck'][];
      verdict: components['schemas']['CheckVerdict'];
    };
    CheckVerdict: 'agree' | 'open' | 'differ';
    Cluster: {
      backup: null | components['schemas']['BackupStatus'];
      counts: components['schemas']['Counts'];
      divergent_ranges: components['schemas']['CheckReport'][];
      has_launcher: boolean;
      health: components['schemas']['HealthStatus'];
      id: string;
      leader: string;
      members: components['schemas']['Member'][];
      problems: components['schemas']['HealthProblem'][];
      ranges: {
        [key: string]: number;
      };
      reasons: string[];
      replication_factor: number;
      routers: components['schemas']['Router'][];
      sequencer: null | components['schemas']['Sequencer'];
      settled: boolean;
      spreading: boolean;
      stores: {
        [key: string]: number;
      };
      under_replicated_ranges: number;
      unknown_spans: number;
      version: string;
      warnings?: string[];
    };
    Compaction: {
      dead_bytes: number;
      sst_bytes: number;
      state: components['schemas']['CompactionState'];
      store_id: number;
    };
    CompactionState: 'idle' | 'queued' | 'running' | 'succeeded' | 'failed';
    Counts: {
      operators: number;
      ranges: number;
      replicas: number;
      stores: number;
    };
    CreateTokenRequest: {
      certificate?: string | null;
      limits?: components['schemas']['Limits'];
      name: string;
      prefixes?: string[];
      prefixes_base64?: string[];
      role?: null | components['schemas']['TokenRole'];
      ttl_seconds?: number | null;
      user?: string | null;
    };
    CreatedCredential: components['schemas']['Credential'] & {
      token?: string;
    };
    Credential: {
      certificate?: string;
      created_ms: number;
      expires_ms: number | null;
      id: number;
      kind: components['schemas']['CredentialKind'];
      limits: components['schemas']['Limits'];
      name: string;
      prefixes?: string[];
      prefixes_base64?: string[];
      role: components['schemas']['TokenRole'];
      user: string;
    };
    CredentialKind: 'token' | 'certificate';
    Credentials: {
      items: components['schemas']['Credential'][];
      next_cursor: string | null;
      required: boolean;
    };
    Decision: {
      at_ms: number;
      change: null | components['schemas']['Change'];
      count: number;
      id: number;
      kind: null | components['schemas']['ChangeKind'];
      operator_id: number | null;
      range_id: number;
      reason: string | null;
      scheduler: string;
      scores: components['schemas']['StoreScore'][];
      verdict: components['schemas']['DecisionVerdict'];
      why: string;
    };
    DecisionVerdict: 'taken' | 'rejected';
    DrainProgress: {
      bytes_left: number;
      bytes_per_second: number;
      leaders_left: number;
      problems: string[];
      ranges_left: number;
      seconds_left: number | null;
    };
    Epoch: {
      bounds: number;
      membership: number;
    };
    EvacuationPlan: {
      leaders: number;
      moves: components['schemas']['PlannedMove'][];
      possible: boolean;
      problems: string[];
      ranges: number;
      sequencer_leader: boolean;
      sequencer_replica: boolean;
      shared_zones: number;
      size_bytes: number;
    };
    Event: {
      at_ms: number;
      kind: components['schemas']['EventKind'];
      message: string;
      severity: components['schemas']['EventSeverity'];
    };
    EventKind:
      | 'process_down'
      | 'process_up'
      | 'quorum_lost'
      | 'quorum_restored'
      | 'disk_full'
      | 'disk_freed'
      | 'placement_leader'
      | 'upgrade';
    EventSeverity: 'info' | 'warning' | 'critical';
    HealthProblem: {
      check: string;
      reason: string;
      severity: components['schemas']['HealthStatus'];
    };
    HealthStatus: 'ok' | 'degraded' | 'critical';
    Heatmap: {
      buckets: components['schemas']['Span'][];
      metric: components['schemas']['HeatmapMetric'];
      seconds: number[];
      times: number[];
      unit: string;
      values: number[][];
    };
    HeatmapMetric: 'reads' | 'writes' | 'read_bytes' | 'written_bytes';
    HotKey: components['schemas']['Key'] & {
      percent: number;
    };
    IntervalStats: {
      cross_zone_share: number | null;
      latency: {
        [key: string]: components['schemas']['Latency'];
      };
      processes: components['schemas']['ProcessUsage'][];
      routers: number;
      seconds: number;
      stages: {
        [key: string]: components['schemas']['Latency'];
      };
      stores: components['schemas']['StoreStats'][];
      traffic: components['schemas']['Traffic'];
    };
    Key: {
      key: string;
      key_base64?: string;
    };
    KeyRange: {
      key: string;
      key_base64?: string | null;
      range_end?: string;
      range_end_base64?: string | null;
    };
    Latency: null | components['schemas']['LatencySummary'];
    LatencySummary: {
      count: number;
      mean: number;
      p50: number;
      p90: number;
      p99: number;
    };
    LauncherError: {
      error: string;
    };
    LeaderTransferred: {
      leader: string;
      state: components['schemas']['Outcome'];
    };
    Limits: {
      bytes_per_second?: number;
      concurrent_requests?: number;
      requests_per_second?: number;
    };
    LoadSplit: components['schemas']['Key'] & {
      left_percent: number;
      right_percent: number;
    };
    LogPosition: {
      index: number;
      term: number;
    };
    LoginRequest: {
      login?: null | components['schemas']['PasswordLogin'];
      token?: string | null;
    };
    LoginToken: {
      token: string;
    };
    Member: {
      http: string;
      id: number;
      name: string;
      reachable: boolean;
      role: components['schemas']['MemberRole'];
      rpc: string;
      server: boolean;
    };
    MemberRemoved: {
      name: string;
      state: components['schemas']['Outcome'];
    };
    MemberRole: 'leader' | 'follower' | 'learner' | 'joining' | 'leaving';
    MembersAdded: {
      members: string[];
      state: components['schemas']['Outcome'];
    };
    Node: {
      data_dir: string | null;
      http: string;
      id: number | null;
      name: string;
      node_id: string;
      number: number;
      pid: number | null;
      role: string;
      rpc: string | null;
      state: string;
      status: string;
    };
    Nodes: {
      nodes: components['schemas']['Node'][];
    };
    Operator: {
      change: components['schemas']['Change'];
      created_ms: number;
      ended_ms: number | null;
      id: number;
      kind: components['schemas']['ChangeKind'];
      progress: components['schemas']['Progress'];
      range_id: number;
      reason: string | null;
      source: string;
      state: components['schemas']['OperatorState'];
      step: null | components['schemas']['StepName'];
      steps: components['schemas']['Step'][];
      why: string;
    };
    OperatorState: 'running' | 'done' | 'failed' | 'cancelled' | 'timed_out';
    OtherClient: {
      name: string;
      usage: components['schemas']['UserUsage'];
    };
    Outcome: 'done' | 'added' | 'removed';
    PasswordLogin: {
      name: string;
      password: string;
    };
    Permission: {
      access: components['schemas']['Access'];
      keys: components['schemas']['KeyRange'];
    };
    Permissions: {
      administer: boolean;
      read: boolean;
      write: boolean;
    };
    PlannedMove: {
      range_id: number;
      size_bytes: number;
      to_store: number;
    };
    Probe: {
      status: string;
    };
    Problem: {
      code: string;
      detail: string;
      request_id: string;
      retryable: boolean;
      status: number;
      title: string;
      type: string;
    };
    Process:
      | {
          id: string;
          role: 'router';
        }
      | {
          id: number;
          role: 'store';
        }
      | {
          id: string;
          role: 'placement';
        }
      | {
          id: string;
          role: 'server';
        };
    ProcessReadiness: {
      name: string;
      ready: boolean | null;
      reason: string | null;
      role: string;
    };
    ProcessUsage: components['schemas']['Process'] & {
      cpu_cores: number;
      memory_bytes: number;
    };
    Progress: {
      done: number;
      total: number;
    };
    Range: components['schemas']['Span'] & {
      apply_percent: number;
      epoch: components['schemas']['Epoch'];
      hot_key: null | components['schemas']['HotKey'];
      id: number;
      keys: number;
      leader_store: number | null;
      load: number;
      load_split: null | components['schemas']['LoadSplit'];
      manual_split?: boolean;
      operator_id: number | null;
      read_bytes_per_second: number;
      reads_per_second: number;
      replicas: components['schemas']['Replica'][];
      rule: string | null;
      size_bytes: number;
      state: components['schemas']['RangeHealth'];
      writes_per_second: number;
      written_bytes_per_second: number;
    };
    RangeHealth:
      | 'ok'
      | 'over'
      | 'under'
      | 'down_replica'
      | 'no_leader'
      | 'lagging_replica'
      | 'zone_majority'
      | 'unknown';
    RangeRecovery: components['schemas']['Span'] & {
      from_store: number | null;
      keeps?: components['schemas']['Span'];
      last_known_lag_entries: number | null;
      operator_id: number | null;
      range_id: number;
      reason: string | null;
      survivors: components['schemas']['Survivor'][];
      verdict: components['schemas']['RecoveryVerdict'];
    };
    Readiness: {
      problems?: components['schemas']['HealthProblem'][];
      processes: components['schemas']['ProcessReadiness'][];
    };
    Recovery: {
      items: components['schemas']['RangeRecovery'][];
      operators?: components['schemas']['Operator'][];
      state?: components['schemas']['OperatorState'];
      warning: string;
    };
    RecoveryRequest: {
      create_empty?: boolean;
      lost_stores: number[];
    };
    RecoveryVerdict: 'has_quorum' | 'wait' | 'gone' | 'recover' | 'recreate_empty';
    RemoveMemberRequest: {
      name: string;
    };
    RemoveRouterRequest: {
      address: string;
    };
    Replica: {
      id: number;
      lag_entries: number | null;
      live: boolean | null;
      role: components['schemas']['ReplicaRole'];
      store_id: number;
    };
    ReplicaCheck: {
      bytes: number | null;
      checksum: string | null;
      entry: null | components['schemas']['LogPosition'];
      epoch: null | components['schemas']['Epoch'];
      replica_id: number;
      rows: number | null;
      store_id: number;
      suspect: boolean;
      unknown_reason: string | null;
    };
    ReplicaMove: {
      from_store: number;
      to_store: number;
    };
    ReplicaRole: 'voter' | 'learner' | 'outgoing';
    RequestLatency: {
      network: number;
      router: number;
      store: number;
      total: number;
    };
    Restore: {
      revision: string;
      source: string;
    };
    RestoreStatus: {
      anonymous?: boolean;
      current_revision?: string;
      finished: number;
      restore: null | components['schemas']['Restore'];
    };
    Revocation: {
      clients_only?: boolean;
      issuer: string;
      serials: string[];
    };
    Role: {
      name: string;
      permissions?: components['schemas']['Permission'][];
    };
    RoleName: {
      role: string;
    };
    Router: {
      address: string;
      name: string;
      state: components['schemas']['RouterState'];
    };
    RouterRemoved: {
      address: string;
      state: components['schemas']['Outcome'];
    };
    RouterState: 'up' | 'not_ready' | 'unknown' | 'down';
    Rule: {
      forbid: string[];
      leader_preference: string[];
      max_bytes?: number;
      prefix: string | null;
      prefix_base64?: string;
      replicas: number | null;
      require: string[];
    } & {
      name: string;
      status: components['schemas']['RuleStatus'];
    };
    RuleDeleted: {
      name: string;
    };
    RuleSpec: {
      forbid?: string[];
      leader_preference?: string[];
      max_bytes?: number | null;
      prefix?: string | null;
      prefix_base64?: string | null;
      replicas?: number | null;
      require?: string[];
    };
    RuleState: 'satisfied' | 'converging' | 'blocked' | 'unsatisfiable';
    RuleStatus: {
      pending_ranges: number;
      problems: string[];
      ranges: number;
      replicas: number;
      state: components['schemas']['RuleState'];
      stores: number[];
      used_bytes?: number;
      warnings: string[];
    };
    SavedCredential: {
      certificate: string | null;
      created_ms: number;
      expires_ms: number | null;
      id: number;
      limits: components['schemas']['Limits'];
      name: string;
      token_hash: string | null;
    };
    SavedRule: {
      forbid: string[];
      leader_preference: string[];
      max_bytes?: number;
      prefix: string | null;
      prefix_base64?: string;
      replicas: number | null;
      require: string[];
    } & {
      name: string;
    };
    SavedUser: {
      created_ms: number;
      credentials: components['schemas']['SavedCredential'][];
      id: number;
      limits?: null | components['schemas']['Limits'];
      name: string;
      no_password: boolean;
      password_hash?: string | null;
      roles: string[];
    };
    Schedulers: {
      balance: boolean;
      balance_leaders: boolean;
      hot: boolean;
      merge: boolean;
      repair: boolean;
      split: boolean;
      split_by_load: boolean;
    };
    ScrapeTarget: {
      labels: {
        [key: string]: string;
      };
      targets: string[];
    };
    Sequencer: {
      leader_store: number | null;
      range_id: number;
      replicas: components['schemas']['SequencerReplica'][];
      state: components['schemas']['RangeHealth'];
      target_voters: number;
      voters: number;
    };
    SequencerReplica: {
      id: number;
      role: components['schemas']['ReplicaRole'];
      store_id: number;
    };
    Session: {
      expires_ms: number | null;
      insecure: boolean;
      may: components['schemas']['Permissions'];
      name: string | null;
      prefixes: string[];
      required: boolean;
      role: null | components['schemas']['TokenRole'];
    };
    SetPasswordRequest: {
      password: string;
    };
    Settings: {
      heartbeat_interval_ms: number;
      history_retention_bytes: number;
      history_retention_seconds: number;
      leader_preference: string[];
      max_operators: number;
      max_operators_per_store: number;
      merge_after_ms: number;
      merge_bytes: number;
      move_bytes_per_second: number;
      replication_factor: number;
      schedulers: components['schemas']['Schedulers'];
      split_bytes: number;
      split_load_after_ms: number;
      store_down_after_ms: number;
      store_replace_after_ms: number;
      store_suspect_after_ms: number;
    };
    SettingsPatch: {
      heartbeat_interval_ms?: number | string;
      history_retention_bytes?: number | string;
      history_retention_seconds?: number | string;
      leader_preference?: string[];
      max_operators?: number;
      max_operators_per_store?: number;
      merge_after_ms?: number | string;
      merge_bytes?: number | string;
      move_bytes_per_second?: number | string;
      replication_factor?: number;
      schedulers?: {
        balance?: boolean;
        balance_leaders?: boolean;
        hot?: boolean;
        merge?: boolean;
        repair?: boolean;
        split?: boolean;
        split_by_load?: boolean;
      };
      split_bytes?: number | string;
      split_load_after_ms?: number | string;
      store_down_after_ms?: number | string;
      store_replace_after_ms?: number | string;
      store_suspect_after_ms?: number | string;
    };
    SlowCall: {
      call: string;
      failed: string | null;
      range_id: number | null;
      start_us: number;
      store: {
        [key: string]: number;
      };
      store_id: number | null;
      us: number;
    };
    SlowRequest: components['schemas']['Key'] & {
      at_ms: number;
      attempts: components['schemas']['SlowCall'][];
      calls: number;
      failures: number;
      id: number;
      op: string;
      principal: string;
      request_id: string;
      router: string;
      status: number;
      trace_id: string | null;
      us: components['schemas']['RequestLatency'];
    };
    Span: {
      end: string | null;
      end_base64?: string;
      start: string | null;
      start_base64?: string;
      system?: boolean;
    };
    SplitRequest: {
      key?: string | null;
      key_base64?: string | null;
      range_id?: number | null;
      temporary?: boolean;
    };
    StatsSample: components['schemas']['IntervalStats'] & {
      at_ms: number;
      last_minute?: components['schemas']['IntervalStats'];
    };
    Step: components['schemas']['StepDetail'] & {
      name: components['schemas']['StepName'];
      state: components['schemas']['StepState'];
    };
    StepDetail: {
      from_replica?: number;
      key?: string;
      key_base64?: string;
      log_end?: components['schemas']['LogPosition'];
      promote?: number[];
      remove?: number[];
      replica_id?: number;
      right_range_id?: number;
      store_id?: number;
    };
    StepName:
      | 'create_first'
      | 'create_replica'
      | 'add_learner'
      | 'catch_up'
      | 'change_voters'
      | 'transfer_leader'
      | 'split'
      | 'destroy_replica'
      | 'merge'
      | 'recover';
    StepState: 'done' | 'running' | 'pending';
    Store: {
      capacity: null | components['schemas']['Capacity'];
      drain: null | components['schemas']['DrainProgress'];
      http: string;
      id: number;
      incarnation?: string;
      labels: {
        [key: string]: string;
      };
      last_heartbeat_age_ms: number | null;
      leaders: number;
      name: string;
      operators: number;
      ranges: number;
      rpc: string;
      sequencer_leader: boolean;
      sequencer_replica: boolean;
      state: components['schemas']['StoreState'];
      utilization: null | components['schemas']['Utilization'];
    };
    StoreScore: {
      score: number;
      store_id: number;
    };
    StoreState:
      'up' | 'suspect' | 'down' | 'draining' | 'decommissioning' | 'lost' | 'removed' | 'unknown';
    StoreStats: {
      id: number;
      stages: {
        [key: string]: components['schemas']['Latency'];
      };
      writes: number;
    };
    Survivor: {
      log_end: components['schemas']['LogPosition'];
      replica_id: number;
      store_id: number;
    };
    TokenRole: 'read-only' | 'read-write' | 'admin';
    Traffic: {
      bytes_in: number;
      bytes_out: number;
      failed: number;
      reads: number;
      scans: number;
      writes: number;
    };
    TransferLeaderRequest: {
      to: string;
    };
    TransferRangeLeaderRequest: {
      to_store: number;
    };
    UpgradeProcess: {
      blocker: string | null;
      name: string;
      release: string | null;
      role: components['schemas']['UpgradeRole'];
    };
    UpgradeRole: 'placement' | 'store' | 'router';
    UpgradeState: 'current' | 'mixed' | 'ready' | 'finalizing';
    UpgradeStatus: {
      cluster_version: string;
      finalizing_to: string | null;
      processes: components['schemas']['UpgradeProcess'][];
      state: components['schemas']['UpgradeState'];
    };
    User: {
      has_password: boolean;
      id: number;
      limits?: components['schemas']['Limits'];
      name: string;
      roles: string[];
      usage: null | components['schemas']['UserUsage'];
    };
    UserRestored: {
      id: number;
    };
    UserUsage: {
      bytes_in: number;
      bytes_out: number;
      requests: number;
      throttled: number;
    };
    Users: {
      items: components['schemas']['User'][];
      next_cursor: string | null;
      other_clients?: components['schemas']['OtherClient'][];
    };
    Utilization: {
      cpu_percent: number;
      disk_percent: number;
      pool_percent: number;
    };
  };
  responses: never;
  parameters: never;
  requestBodies: never;
  headers: never;
  pathItems: never;
}
export type Access = components['schemas']['Access'];
export type AddMembersRequest = components['schemas']['AddMembersRequest'];
export type AddNodeRequest = components['schemas']['AddNodeRequest'];
export type AddUserRequest = components['schemas']['AddUserRequest'];
export type AuthStatus = components['schemas']['AuthStatus'];
export type AuthSwitch = components['schemas']['AuthSwitch'];
export type BackupConfig = components['schemas']['BackupConfig'];
export type BackupStatus = components['schemas']['BackupStatus'];
export type Capacity = components['schemas']['Capacity'];
export type Change = components['schemas']['Change'];
export type ChangeKind = components['schemas']['ChangeKind'];
export type CheckReport = components['schemas']['CheckReport'];
export type CheckVerdict = components['schemas']['CheckVerdict'];
export type Cluster = components['schemas']['Cluster'];
export type Compaction = components['schemas']['Compaction'];
export type CompactionState = components['schemas']['CompactionState'];
export type Counts = components['schemas']['Counts'];
export type CreateTokenRequest = components['schemas']['CreateTokenRequest'];
export type CreatedCredential = components['schemas']['CreatedCredential'];
export type Credential = components['schemas']['Credential'];
export type CredentialKind = components['schemas']['CredentialKind'];
export type Credentials = components['schemas']['Credentials'];
export type Decision = components['schemas']['Decision'];
export type DecisionVerdict = components['schemas']['DecisionVerdict'];
export type DrainProgress = components['schemas']['DrainProgress'];
export type Epoch = components['schemas']['Epoch'];
export type EvacuationPlan = components['schemas']['EvacuationPlan'];
export type Event = components['schemas']['Event'];
export type EventKind = components['schemas']['EventKind'];
export type EventSeverity = components['schemas']['EventSeverity'];
export type HealthProblem = components['schemas']['HealthProblem'];
export type HealthStatus = components['schemas']['HealthStatus'];
export type Heatmap = components['schemas']['Heatmap'];
export type HeatmapMetric = components['schemas']['HeatmapMetric'];
export type HotKey = components['schemas']['HotKey'];
export type IntervalStats = components['schemas']['IntervalStats'];
export type Key = components['schemas']['Key'];
export type KeyRange = components['schemas']['KeyRange'];
export type Latency = components['schemas']['Latency'];
export type LatencySummary = components['schemas']['LatencySummary'];
export type LauncherError = components['schemas']['LauncherError'];
export type LeaderTransferred = components['schemas']['LeaderTransferred'];
export type Limits = components['schemas']['Limits'];
export type LoadSplit = components['schemas']['LoadSplit'];
export type LogPosition = components['schemas']['LogPosition'];
export type LoginRequest = components['schemas']['LoginRequest'];
export type LoginToken = components['schemas']['LoginToken'];
export type Member = components['schemas']['Member'];
export type MemberRemoved = components['schemas']['MemberRemoved'];
export type MemberRole = components['schemas']['MemberRole'];
export type MembersAdded = components['schemas']['MembersAdded'];
export type Node = components['schemas']['Node'];
export type Nodes = components['schemas']['Nodes'];
export type Operator = components['schemas']['Operator'];
export type OperatorState = components['schemas']['OperatorState'];
export type OtherClient = components['schemas']['OtherClient'];
export type Outcome = components['schemas']['Outcome'];
export type PasswordLogin = components['schemas']['PasswordLogin'];
export type Permission = components['schemas']['Permission'];
export type Permissions = components['schemas']['Permissions'];
export type PlannedMove = components['schemas']['PlannedMove'];
export type Probe = components['schemas']['Probe'];
export type Problem = components['schemas']['Problem'];
export type Process = components['schemas']['Process'];
export type ProcessReadiness = components['schemas']['ProcessReadiness'];
export type ProcessUsage = components['schemas']['ProcessUsage'];
export type Progress = components['schemas']['Progress'];
export type Range = components['schemas']['Range'];
export type RangeHealth = components['schemas']['RangeHealth'];
export type RangeRecovery = components['schemas']['RangeRecovery'];
export type Readiness = components['schemas']['Readiness'];
export type Recovery = components['schemas']['Recovery'];
export type RecoveryRequest = components['schemas']['RecoveryRequest'];
export type RecoveryVerdict = components['schemas']['RecoveryVerdict'];
export type RemoveMemberRequest = components['schemas']['RemoveMemberRequest'];
export type RemoveRouterRequest = components['schemas']['RemoveRouterRequest'];
export type Replica = components['schemas']['Replica'];
export type ReplicaCheck = components['schemas']['ReplicaCheck'];
export type ReplicaMove = components['schemas']['ReplicaMove'];
export type ReplicaRole = components['schemas']['ReplicaRole'];
export type RequestLatency = components['schemas']['RequestLatency'];
export type Restore = components['schemas']['Restore'];
export type RestoreStatus = components['schemas']['RestoreStatus'];
export type Revocation = components['schemas']['Revocation'];
export type Role = components['schemas']['Role'];
export type RoleName = components['schemas']['RoleName'];
export type Router = components['schemas']['Router'];
export type RouterRemoved = components['schemas']['RouterRemoved'];
export type RouterState = components['schemas']['RouterState'];
export type Rule = components['schemas']['Rule'];
export type RuleDeleted = components['schemas']['RuleDeleted'];
export type RuleSpec = components['schemas']['RuleSpec'];
export type RuleState = components['schemas']['RuleState'];
export type RuleStatus = components['schemas']['RuleStatus'];
export type SavedCredential = components['schemas']['SavedCredential'];
export type SavedRule = components['schemas']['SavedRule'];
export type SavedUser = components['schemas']['SavedUser'];
export type Schedulers = components['schemas']['Schedulers'];
export type ScrapeTarget = components['schemas']['ScrapeTarget'];
export type Sequencer = components['schemas']['Sequencer'];
export type SequencerReplica = components['schemas']['SequencerReplica'];
export type Session = components['schemas']['Session'];
export type SetPasswordRequest = components['schemas']['SetPasswordRequest'];
export type Settings = components['schemas']['Settings'];
export type SettingsPatch = components['schemas']['SettingsPatch'];
export type SlowCall = components['schemas']['SlowCall'];
export type SlowRequest = components['schemas']['SlowRequest'];
export type Span = components['schemas']['Span'];
export type SplitRequest = components['schemas']['SplitRequest'];
export type StatsSample = components['schemas']['StatsSample'];
export type Step = components['schemas']['Step'];
export type StepDetail = components['schemas']['StepDetail'];
export type StepName = components['schemas']['StepName'];
export type StepState = components['schemas']['StepState'];
export type Store = components['schemas']['Store'];
export type StoreScore = components['schemas']['StoreScore'];
export type StoreState = components['schemas']['StoreState'];
export type StoreStats = components['schemas']['StoreStats'];
export type Survivor = components['schemas']['Survivor'];
export type TokenRole = components['schemas']['TokenRole'];
export type Traffic = components['schemas']['Traffic'];
export type TransferLeaderRequest = components['schemas']['TransferLeaderRequest'];
export type TransferRangeLeaderRequest = components['schemas']['TransferRangeLeaderRequest'];
export type UpgradeProcess = components['schemas']['UpgradeProcess'];
export type UpgradeRole = components['schemas']['UpgradeRole'];
export type UpgradeState = components['schemas']['UpgradeState'];
export type UpgradeStatus = components['schemas']['UpgradeStatus'];
export type User = components['schemas']['User'];
export type UserRestored = components['schemas']['UserRestored'];
export type UserUsage = components['schemas']['UserUsage'];
export type Users = components['schemas']['Users'];
export type Utilization = components['schemas']['Utilization'];
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
