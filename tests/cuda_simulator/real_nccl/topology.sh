#!/usr/bin/env bash
# Prints the NCCL_TOPO_FILE of a host with eight H100s behind one NVSwitch.
set -euo pipefail

echo '<system version="1">'
echo '<cpu numaid="0" affinity="ffffffff" arch="x86_64" vendor="GenuineIntel"' \
  'familyid="6" modelid="143">'
for gpu in {0..7}; do
  echo "<pci busid=\"0000:1$gpu:00.0\"" 'class="0x030200" vendor="0x10de" device="0x2330"' \
    'subsystem_vendor="0x10de" subsystem_device="0x16c1"' \
    'link_speed="32.0 GT/s PCIe" link_width="16">'
  echo "<gpu dev=\"$gpu\" sm=\"90\">"
  echo '<nvlink target="0000:c0:00.0" count="18" tclass="0x068000"/>'
  echo '</gpu></pci>'
done
echo '</cpu></system>'
