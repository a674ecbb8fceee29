# Takes over a cluster that was installed with the Kustomize files of 0.4.
tls:
  mode: existing
backup:
  persistence:
    existingClaim: holdfast-backup
