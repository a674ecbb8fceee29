// Launches Debian's Chromium in headless mode.
import { chromium } from 'playwright-core';

export const launch = () =>
  chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    // Containers lack the user namespaces that the sandbox needs. Only our own pages are opened.
    args: ['--no-sandbox', '--disable-gpu', '--force-color-profile=srgb'],
  });
