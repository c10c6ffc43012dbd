<!-- Resources without constraints, which Pacemaker spreads over the nodes. -->
<cib validate-with="pacemaker-3.0" admin_epoch="0" epoch="1" num_updates="0" have-quorum="1">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="stonith-enabled" name="stonith-enabled" value="false"/>
      </cluster_property_set>
    </crm_config>
    <nodes>
      <node id="1" uname="m1"/>
      <node id="2" uname="m2"/>
      <node id="3" uname="m3"/>
    </nodes>
    <resources>
      <primitive id="one" class="ocf" provider="heartbeat" type="Dummy"/>
      <primitive id="two" class="ocf" provider="heartbeat" type="Dummy"/>
      <primitive id="three" class="ocf" provider="heartbeat" type="Dummy"/>
    </resources>
    <constraints/>
    <rsc_defaults>
      <meta_attributes id="defaults-meta">
        <nvpair id="defaults-resource-stickiness" name="resource-stickiness" value="100"/>
      </meta_attributes>
    </rsc_defaults>
  </configuration>
  <status/>
</cib>
