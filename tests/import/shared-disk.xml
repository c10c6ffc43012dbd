<!-- An old schema, with a shared disk, a fence device and a promotable clone. -->
<cib validate-with="pacemaker-1.2" admin_epoch="0" epoch="1" num_updates="0" have-quorum="1">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="stonith-enabled" name="stonith-enabled" value="true"/>
        <nvpair id="default-resource-stickiness" name="default-resource-stickiness" value="100"/>
      </cluster_property_set>
    </crm_config>
    <nodes>
      <node id="1" uname="m1"/>
      <node id="2" uname="m2"/>
      <node id="3" uname="m3"/>
    </nodes>
    <resources>
      <primitive id="ipmi" class="stonith" type="fence_ipmilan">
        <instance_attributes id="ipmi-inst">
          <nvpair id="ipmi-login" name="login" value="admin"/>
          <nvpair id="ipmi-passwd" name="passwd" value="hunter2"/>
        </instance_attributes>
      </primitive>
      <group id="shop">
        <primitive id="shop-fs" class="ocf" provider="heartbeat" type="Filesystem">
          <instance_attributes id="shop-fs-inst">
            <nvpair id="shop-fs-device" name="device" value="/dev/sdb1"/>
            <nvpair id="shop-fs-directory" name="directory" value="/srv/shop"/>
            <nvpair id="shop-fs-fstype" name="fstype" value="xfs"/>
            <nvpair id="shop-fs-options" name="options" value="noatime"/>
          </instance_attributes>
        </primitive>
        <primitive id="shop-ip" class="ocf" provider="heartbeat" type="IPaddr2">
          <instance_attributes id="shop-ip-inst">
            <nvpair id="shop-ip-ip" name="ip" value="10.0.0.72"/>
            <nvpair id="shop-ip-cidr_netmask" name="cidr_netmask" value="24"/>
          </instance_attributes>
        </primitive>
        <primitive id="shop-nginx" class="systemd" type="nginx"/>
      </group>
      <master id="db-master">
        <primitive id="db" class="ocf" provider="heartbeat" type="mysql">
          <instance_attributes id="db-inst">
            <nvpair id="db-replication_passwd" name="replication_passwd" value="hunter2"/>
          </instance_attributes>
        </primitive>
      </master>
      <primitive id="worker" class="ocf" provider="heartbeat" type="Dummy"/>
    </resources>
    <constraints>
      <rsc_order id="db-then-worker" first="db-master" first-action="promote" then="worker" then-action="start"/>
    </constraints>
  </configuration>
  <status/>
</cib>
