// Pages in navigation order. `key` is the keyboard shortcut that opens the page after `g`.

export const PAGES = [
  { path: '/', name: 'Overview', key: 'o' },
  { path: '/events', name: 'Events', key: 'v' },
  { path: '/stores', name: 'Stores', key: 's' },
  { path: '/ranges', name: 'Ranges', key: 'r' },
  { path: '/rules', name: 'Placement rules', key: 'u' },
  { path: '/heat', name: 'Heat map', key: 'h' },
  { path: '/operators', name: 'Operators', key: 'p' },
  { path: '/data', name: 'Data', key: 'd' },
  { path: '/leases', name: 'Leases', key: 'l' },
  { path: '/writes', name: 'Write pipeline', key: 'w' },
  { path: '/slow', name: 'Slow requests', key: 'q' },
  { path: '/processes', name: 'Processes', key: 'm' },
  { path: '/users', name: 'Users and roles', key: 'e' },
  { path: '/settings', name: 'Settings', key: 'c' },
  { path: '/reference', name: 'API', key: 'a' },
] as const;
